//! Compiles and renders Jinja chat templates like Hugging Face `transformers`, with `trim_blocks`, `lstrip_blocks`,
//! loop controls, `tojson`, `raise_exception` and `strftime_now`.
//!
//! There are two known differences: the concatenation operator prints `true` and `none` instead of `True` and `None`,
//! and integers wider than 64 bits become floats. Templates are untrusted, so execution steps and recursion are
//! bounded.

use minijinja::syntax::SyntaxConfig;
use minijinja::value::{Kwargs, Rest, Serde, Value, ValueKind};
use minijinja::{AutoEscape, Environment, Error, ErrorKind, Output, State};
use minijinja_contrib::pycompat;
use serde_json::Map;

use super::content_format::ContentFormats;
use super::{clock, python};
use crate::EngineDialect;
use crate::request::TokenizeError;

/// The limit on execution steps. A conversation of ten thousand messages takes a few hundred thousand.
const FUEL: u64 = 20_000_000;
/// Maximum depth of nested macros and loops.
const RECURSION_MAX: usize = 100;
/// The widest indentation that `tojson` applies, which bounds its output size.
const INDENT_MAX: usize = 64;
/// Marks the end of a message that the model continues.
const CONTINUE_MARK: &str = "CONTINUE_FINAL_MESSAGE_TAG ";

/// Compiled templates, in the order of the model's files.
#[derive(Debug)]
pub(super) struct Templates {
    environment: Environment<'static>,
    list: Vec<Template>,
}

/// The properties that engines derive from a template's source.
#[derive(Debug)]
pub(super) struct Template {
    pub(super) name: String,
    pub(super) formats: ContentFormats,
    /// Whether the source mentions the `developer` role.
    pub(super) has_developer: bool,
    pub(super) has_think_tags: bool,
    /// Whether the source mentions `reasoning_content`.
    pub(super) reads_reasoning: bool,
    /// Whether the source uses the `generation` tag, which only `transformers` supports.
    has_generation: bool,
}

impl Templates {
    pub(super) fn new() -> Self {
        Self {
            environment: environment(),
            list: Vec::new(),
        }
    }

    /// Compiles a template and registers it under `name`. Returns the error message if the syntax is invalid.
    pub(super) fn add(&mut self, name: &str, original_source: &str) -> Result<(), String> {
        let source = replace_generation_tags(original_source);
        let template = Template {
            name: name.to_owned(),
            formats: ContentFormats::detect(&source).map_err(|error| error_message(&error))?,
            has_developer: source.contains("'developer'") || source.contains("\"developer\""),
            has_think_tags: source.contains("</think>") || source.contains("<think>"),
            reads_reasoning: source.contains("reasoning_content"),
            has_generation: source != original_source,
        };

        self.environment
            .add_template_owned(name.to_owned(), source)
            .map_err(|error| error_message(&error))?;
        self.list.push(template);
        Ok(())
    }

    pub(super) fn get(&self, name: &str) -> Option<&Template> {
        self.list.iter().find(|template| template.name == name)
    }

    /// Returns the template that `engine` uses when the request does not specify one.
    pub(super) fn select(&self, engine: EngineDialect, has_tools: bool) -> Option<&Template> {
        match engine {
            EngineDialect::Vllm if has_tools => {
                self.get("tool_use").or_else(|| self.get("default"))
            }
            EngineDialect::Vllm => self.get("default"),
            // `_select_named_template` in
            // https://github.com/sgl-project/sglang/blob/v1.0.1/python/sglang/srt/parser/template_manager.py
            EngineDialect::Sglang | EngineDialect::LegacySglang => self.list.first(),
        }
    }

    /// Renders `messages` the way engines do when they probe a template's capabilities: with plain Jinja, and without
    /// the usual variables. Returns `None` if rendering fails.
    pub(super) fn probe(
        &self,
        template: &Template,
        messages: &serde_json::Value,
    ) -> Option<String> {
        // Plain Jinja has neither the `generation` tag nor `strftime_now`.
        if template.has_generation {
            return None;
        }
        let mut environment = self.environment.clone();
        environment.remove_global("strftime_now");

        let variables = serde_json::json!({"messages": messages, "add_generation_prompt": false});
        let compiled = environment.get_template(&template.name).ok()?;
        compiled.render(Value::from(Serde(&variables))).ok()
    }

    /// Renders the template called `name`. Returns the error message if rendering fails.
    pub(super) fn render(
        &self,
        name: &str,
        variables: &Map<String, serde_json::Value>,
    ) -> Result<String, String> {
        let template = self
            .environment
            .get_template(name)
            .map_err(|error| error_message(&error))?;
        template
            .render(Value::from(Serde(variables)))
            .map_err(|error| error_message(&error))
    }

    /// Renders a conversation but leaves its last message open, for `continue_final_message`.
    ///
    /// Appends a marker to the last message, and cuts the output at that marker. This removes the end-of-turn tokens
    /// that the template adds.
    pub(super) fn render_continued(
        &self,
        name: &str,
        variables: &mut Map<String, serde_json::Value>,
    ) -> Result<String, TokenizeError> {
        let messages = variables
            .get_mut("messages")
            .and_then(serde_json::Value::as_array_mut);
        let content = messages
            .and_then(|messages| messages.last_mut()?.get_mut("content"))
            .ok_or(TokenizeError::Shape)?;
        let text = if content.is_array() {
            last_text(content)
        } else {
            Some(content)
        };
        let Some(serde_json::Value::String(text)) = text else {
            return Err(TokenizeError::Shape);
        };

        let final_text = text.trim_matches(python::is_space).to_owned();
        text.push_str(CONTINUE_MARK);
        let mut rendered = self
            .render(name, variables)
            .map_err(|_| TokenizeError::Template)?;

        // Fail if the template dropped the marker or altered the message.
        let mark = rendered
            .rfind(CONTINUE_MARK.trim_end())
            .ok_or(TokenizeError::Template)?;
        if !rendered.contains(&final_text) {
            return Err(TokenizeError::Template);
        }

        // The marker ends with a space. If that space is gone, the template trims messages, so trim this one too.
        let keeps_space = rendered[mark..].starts_with(CONTINUE_MARK);
        rendered.truncate(mark);
        if !keeps_space {
            rendered.truncate(rendered.trim_end_matches(python::is_space).len());
        }

        Ok(rendered)
    }
}

/// Returns the `text` field of the last content part.
fn last_text(parts: &mut serde_json::Value) -> Option<&mut serde_json::Value> {
    parts.as_array_mut()?.last_mut()?.get_mut("text")
}

/// Formats an error and its cause on one line.
fn error_message(error: &Error) -> String {
    let mut text = error.to_string();
    if let Some(cause) = std::error::Error::source(error) {
        text = format!("{text}: {cause}");
    }
    text.replace('\n', " ")
}

/// Creates a Jinja environment that behaves like the one in `transformers`.
fn environment() -> Environment<'static> {
    let mut environment = Environment::new();
    let syntax = SyntaxConfig::builder()
        .trim_blocks(true)
        .lstrip_blocks(true)
        .build();
    environment.set_syntax(syntax.expect("the default delimiters should be valid"));
    environment.set_auto_escape_callback(|_| AutoEscape::None);
    environment.set_formatter(format_value);
    environment.set_unknown_method_callback(call_python_method);

    environment.set_fuel(Some(FUEL));
    environment.set_recursion_limit(RECURSION_MAX);

    // Override the filters and tests whose results differ between MiniJinja and Python.
    environment.add_filter("tojson", tojson);
    environment.add_filter("string", |value: &Value| python::text(value));
    environment.add_filter("trim", |value: &Value| {
        python::text(value)
            .trim_matches(python::is_space)
            .to_owned()
    });
    environment.add_filter("length", |value: &Value| {
        // In Jinja, an undefined value is empty.
        let length = value.len().or(value.is_undefined().then_some(0));
        length.ok_or_else(|| Error::new(ErrorKind::InvalidOperation, "the value has no length"))
    });
    environment.add_test("sequence", is_sequence);
    environment.add_test("iterable", |value: &Value| {
        // The templates of Qwen3-Coder and Nemotron rely on Python's `None` not being iterable.
        !value.is_none() && (value.is_undefined() || value.try_iter().is_ok() || is_sequence(value))
    });

    // Add the functions that `transformers` provides to chat templates.
    environment.add_function(
        "raise_exception",
        |message: &Value| -> Result<Value, Error> {
            Err(Error::new(
                ErrorKind::InvalidOperation,
                python::text(message),
            ))
        },
    );
    environment.add_function("strftime_now", |format: &str| {
        clock::now(format).ok_or_else(|| {
            Error::new(
                ErrorKind::InvalidOperation,
                "the date format is not supported",
            )
        })
    });
    environment
}

/// Prints the value of a `{{ … }}` expression as Python would.
fn format_value(out: &mut Output<'_>, _: &mut State<'_, '_>, value: &Value) -> Result<(), Error> {
    out.write_str(&python::text(value)).map_err(Error::from)
}

/// Implements Jinja's `sequence` test, which in Python also accepts strings and maps.
fn is_sequence(value: &Value) -> bool {
    matches!(
        value.kind(),
        ValueKind::Seq | ValueKind::String | ValueKind::Map
    )
}

/// Calls a Python string or dict method. The `strip` methods are handled here to use Python's definition of whitespace,
/// and all others go to MiniJinja's compatibility layer.
fn call_python_method(
    state: &mut State<'_, '_>,
    value: &Value,
    name: &str,
    args: &[Value],
) -> Result<Value, Error> {
    if let Some(text) = value.as_str()
        && args.is_empty()
    {
        match name {
            "strip" => return Ok(text.trim_matches(python::is_space).into()),
            "lstrip" => return Ok(text.trim_start_matches(python::is_space).into()),
            "rstrip" => return Ok(text.trim_end_matches(python::is_space).into()),
            _ => {}
        }
    }

    pycompat::unknown_method_callback(state, value, name, args)
}

/// Implements `json.dumps(value, ensure_ascii=False, indent=None, separators=None, sort_keys=False)`.
fn tojson(value: &Value, args: Rest<Value>, kwargs: Kwargs) -> Result<String, Error> {
    let argument = |position, name| optional_argument(&args, &kwargs, position, name);

    let indent = argument(1, "indent")?.map(usize::try_from).transpose()?;
    let mut dumps = python::Dumps::new(indent.map(|indent| indent.min(INDENT_MAX)));
    dumps.ensure_ascii = argument(0, "ensure_ascii")?.is_some_and(|value| value.is_true());
    dumps.sort_keys = argument(3, "sort_keys")?.is_some_and(|value| value.is_true());
    if let Some(separators) = argument(2, "separators")? {
        let mut texts = separators.try_iter()?.map(|text| python::text(&text));
        dumps.item_separator = texts.next().unwrap_or_default();
        dumps.key_separator = texts.next().unwrap_or_default();
    }

    kwargs.assert_all_used()?;
    dumps.serialize(value)
}

/// Returns an argument that may be passed by position or by name. `none` and undefined values count as omitted.
fn optional_argument(
    args: &[Value],
    kwargs: &Kwargs,
    position: usize,
    name: &str,
) -> Result<Option<Value>, Error> {
    let value = match args.get(position) {
        Some(value) => Some(value.clone()),
        None => kwargs.get::<Option<Value>>(name)?,
    };
    Ok(value.filter(|value| !value.is_none() && !value.is_undefined()))
}

/// Replaces `{% generation %}` blocks with `{% if true %}`. The tag only marks assistant text for training, and
/// MiniJinja does not support it.
fn replace_generation_tags(source: &str) -> String {
    let mut out = String::with_capacity(source.len());
    let mut rest = source;

    while let Some(tag_start) = rest.find("{%") {
        let (before, tag) = rest.split_at(tag_start);
        out.push_str(before);

        let end = tag.find("%}").map_or(tag.len(), |end| end + 2);
        let (tag, after) = tag.split_at(end);
        let tag_name = tag
            .trim_start_matches("{%")
            .trim_end_matches("%}")
            .trim_matches(['-', '+', ' ', '\n', '\t', '\r']);

        match tag_name {
            "generation" => out.push_str(&tag.replacen(tag_name, "if true", 1)),
            "endgeneration" => out.push_str(&tag.replacen(tag_name, "endif", 1)),
            _ => out.push_str(tag),
        }
        rest = after;
    }

    out + rest
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn render(source: &str, variables: serde_json::Value) -> Result<String, String> {
        let mut templates = Templates::new();
        templates.add("default", source).expect("compiles");
        let serde_json::Value::Object(variables) = variables else {
            panic!("variables are an object")
        };
        templates.render("default", &variables)
    }

    #[test]
    fn templates_have_the_functions_of_transformers() {
        let tools = json!({"x": {"b": "<&>", "a": 1.0}});
        assert_eq!(
            render("{{ x | tojson }}", tools.clone()).as_deref(),
            Ok("{\"b\": \"<&>\", \"a\": 1.0}")
        );
        assert_eq!(
            render("{{ x | tojson(indent=4, sort_keys=true) }}", tools).as_deref(),
            Ok("{\n    \"a\": 1.0,\n    \"b\": \"<&>\"\n}")
        );
        assert!(
            render("{{ raise_exception('no ' ~ x) }}", json!({"x": "go"}))
                .is_err_and(|why| why.contains("no go"))
        );
        assert_eq!(
            render("{{ strftime_now('%Y') | length }}", json!({})).as_deref(),
            Ok("4")
        );
        assert_eq!(
            render("{{ x }}|{{ y }}|{{ z }}", json!({"x": true, "y": null})).as_deref(),
            Ok("True|None|")
        );
        let list = json!({"x": "ab", "m": {"k": 1}});
        assert_eq!(
            render(
                "{{ x is sequence }}{{ m is sequence }}{{ x is iterable }}",
                list
            )
            .as_deref(),
            Ok("TrueTrueTrue")
        );
        let loops =
            "{% for i in x %}\n  {% if i == 2 %}\n{% continue %}{% endif %}\n{{ i }}\n{% endfor %}";
        assert_eq!(
            render(loops, json!({"x": [1, 2, 3]})).as_deref(),
            Ok("1\n3\n")
        );
        assert_eq!(
            render("{{ x.split('|')[-1].strip() }}", json!({"x": "a| b\u{1f}"})).as_deref(),
            Ok("b")
        );
    }

    #[test]
    fn missing_tools_behave_as_in_python() {
        let source = "{{ tools is iterable and tools | length > 0 }}";
        for variables in [json!({"tools": null}), json!({})] {
            assert_eq!(render(source, variables).as_deref(), Ok("False"));
        }
    }

    #[test]
    fn generation_blocks_are_rendered() {
        let source = "a\n{%- generation %}\n b\n{% endgeneration -%}\n c";
        assert_eq!(render(source, json!({})).as_deref(), Ok("a b\nc"));
    }

    #[test]
    fn endless_templates_are_stopped() {
        let source = "{% for i in range(9999) %}{% for j in range(9999) %}{% set x = i %}{% endfor %}{% endfor %}";
        assert!(render(source, json!({})).is_err());
        assert!(render("{% macro m() %}{{ m() }}{% endmacro %}{{ m() }}", json!({})).is_err());
    }
}
