//! Detects whether a chat template expects message content as a string or as a list of parts.
//!
//! vLLM and SGLang both search the template's syntax tree for a loop over the content, but their rules differ. This
//! module mirrors both, so that the gateway passes the same values to the template as the engine does.

use minijinja::Error;
use minijinja::machinery::ast::{Call, CallArg, Expr, Macro, Stmt};
use minijinja::machinery::parse;
use minijinja::syntax::SyntaxConfig;

use crate::EngineDialect;

/// Format of a message's content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ContentFormat {
    /// A string. Parts are joined.
    Text,
    /// A list of parts.
    Parts,
}

impl ContentFormat {
    const fn new(expects_parts: bool) -> Self {
        if expects_parts {
            Self::Parts
        } else {
            Self::Text
        }
    }
}

/// The content format that each engine detects for a template.
#[derive(Clone, Copy, Debug)]
pub(super) struct ContentFormats {
    vllm: ContentFormat,
    sglang: ContentFormat,
}

impl ContentFormats {
    /// Parses the Jinja `source` and applies each engine's detection rules. Fails on a syntax error.
    pub(super) fn detect(source: &str) -> Result<Self, Error> {
        let template = parse(source, "chat_template", SyntaxConfig::default())?;
        let mut nodes = TemplateNodes::default();
        nodes.visit_statement(&template);

        Ok(Self {
            vllm: ContentFormat::new(vllm_finds_parts(&nodes)),
            sglang: ContentFormat::new(sglang_finds_parts(source, &nodes)),
        })
    }

    pub(super) const fn for_engine(self, engine: EngineDialect) -> ContentFormat {
        match engine {
            EngineDialect::Vllm => self.vllm,
            EngineDialect::Sglang | EngineDialect::LegacySglang => self.sglang,
        }
    }
}

/// Returns whether the template mentions media or loops over a message's content. Mirrors
/// `detect_jinja_template_content_format` in
/// [SGLang](https://github.com/sgl-project/sglang/blob/v1.0.1/python/sglang/srt/parser/jinja_template_utils.py).
fn sglang_finds_parts(source: &str, nodes: &TemplateNodes<'_>) -> bool {
    const MEDIA_WORDS: [&str; 4] = ["image", "audio", "video", "vision"];
    const MESSAGE_VARIABLES: [&str; 3] = ["message", "msg", "m"];

    MEDIA_WORDS.iter().any(|word| source.contains(word))
        || nodes
            .loops
            .iter()
            .any(|for_loop| is_content(for_loop.iterable, &MESSAGE_VARIABLES))
}

/// Returns whether the template loops over a message's content, directly or inside a macro. Mirrors
/// `_iter_nodes_assign_content_item` in [vLLM](https://github.com/vllm-project/vllm/blob/v0.36.0/vllm/renderers/hf.py).
fn vllm_finds_parts(nodes: &TemplateNodes<'_>) -> bool {
    let messages = message_variables(nodes);

    nodes.loops.iter().any(
        |for_loop| match (for_loop.iterable, for_loop.enclosing_macro) {
            (Expr::Var(variable), None) => variable.id == "content",
            (Expr::Var(parameter), Some(callee)) => nodes
                .calls
                .iter()
                .any(|call| passes_content(call, callee, parameter.id, &messages)),
            (iterable, _) => is_content(iterable, &messages),
        },
    )
}

/// Returns the variables that hold a single message: the targets of all loops over `messages` or an alias of it.
fn message_variables<'a>(nodes: &TemplateNodes<'a>) -> Vec<&'a str> {
    // Find the aliases with a breadth-first search over the assignments.
    let mut aliases = vec!["messages"];
    let mut next = 0;
    while let Some(alias) = aliases.get(next).copied() {
        for (target, value) in &nodes.assignments {
            if is_access(value, alias, None) && !aliases.contains(target) {
                aliases.push(target);
            }
        }
        next += 1;
    }

    nodes
        .loops
        .iter()
        .filter(|for_loop| {
            aliases
                .iter()
                .any(|alias| is_access(for_loop.iterable, alias, None))
        })
        .map(|for_loop| for_loop.target)
        .collect()
}

/// Returns whether `call` invokes the macro `callee` with a message's content as `parameter`. `messages` lists the
/// variables that hold a message.
fn passes_content(call: &Call<'_>, callee: &Macro<'_>, parameter: &str, messages: &[&str]) -> bool {
    if !is_variable(&call.expr, callee.name) {
        return false;
    }

    call.args
        .iter()
        .enumerate()
        .any(|(index, argument)| match argument {
            CallArg::Pos(value) => {
                let declared = callee.args.get(index);
                declared.is_some_and(|name| is_variable(name, parameter))
                    && is_content(value, messages)
            }
            CallArg::Kwarg(name, value) => *name == parameter && is_content(value, messages),
            CallArg::PosSplat(_) | CallArg::KwargSplat(_) => false,
        })
}

/// Returns whether `expr` reads the `content` attribute of one of the variables in `messages`.
fn is_content(expr: &Expr<'_>, messages: &[&str]) -> bool {
    messages
        .iter()
        .any(|name| is_access(expr, name, Some("content")))
}

/// A loop with a single target variable.
struct Loop<'a> {
    target: &'a str,
    iterable: &'a Expr<'a>,
    enclosing_macro: Option<&'a Macro<'a>>,
}

/// The assignments, loops and calls collected from a template's syntax tree.
#[derive(Default)]
struct TemplateNodes<'a> {
    /// The variable name and the value of each `set` statement.
    assignments: Vec<(&'a str, &'a Expr<'a>)>,
    loops: Vec<Loop<'a>>,
    calls: Vec<&'a Call<'a>>,
    /// The macro that is being visited.
    enclosing_macro: Option<&'a Macro<'a>>,
}

impl<'a> TemplateNodes<'a> {
    fn visit_all(&mut self, statements: &'a [Stmt<'a>]) {
        for statement in statements {
            self.visit_statement(statement);
        }
    }

    /// Recursively collects the assignments, loops and calls in `statement`.
    fn visit_statement(&mut self, statement: &'a Stmt<'a>) {
        match statement {
            Stmt::Template(node) => self.visit_all(&node.children),
            Stmt::ForLoop(node) => {
                if let Expr::Var(target) = &node.target {
                    self.loops.push(Loop {
                        target: target.id,
                        iterable: &node.iter,
                        enclosing_macro: self.enclosing_macro,
                    });
                }
                self.visit_all(&node.body);
                self.visit_all(&node.else_body);
            }
            Stmt::IfCond(node) => {
                self.visit_expression(&node.expr);
                self.visit_all(&node.true_body);
                self.visit_all(&node.false_body);
            }
            Stmt::EmitExpr(node) => self.visit_expression(&node.expr),
            Stmt::Set(node) => {
                self.visit_expression(&node.expr);
                if let Expr::Var(target) = &node.target {
                    self.assignments.push((target.id, &node.expr));
                }
            }
            Stmt::WithBlock(node) => self.visit_all(&node.body),
            Stmt::SetBlock(node) => self.visit_all(&node.body),
            Stmt::AutoEscape(node) => self.visit_all(&node.body),
            Stmt::FilterBlock(node) => self.visit_all(&node.body),
            Stmt::Block(node) => self.visit_all(&node.body),
            Stmt::Macro(node) => {
                let outer = self.enclosing_macro.replace(node);
                self.visit_all(&node.body);
                self.enclosing_macro = outer;
            }
            Stmt::CallBlock(node) => self.visit_all(&node.macro_decl.body),
            Stmt::EmitRaw(_)
            | Stmt::Import(_)
            | Stmt::FromImport(_)
            | Stmt::Extends(_)
            | Stmt::Include(_)
            | Stmt::Continue(_)
            | Stmt::Break(_)
            | Stmt::Do(_) => {}
        }
    }

    /// Collects the calls in `expr`, looking through operators, filters and attribute accesses.
    fn visit_expression(&mut self, expr: &'a Expr<'a>) {
        match expr {
            Expr::Call(call) => {
                self.calls.push(call);
                self.visit_expression(&call.expr);
            }
            Expr::Filter(node) => node
                .expr
                .iter()
                .for_each(|inner| self.visit_expression(inner)),
            Expr::GetAttr(node) => self.visit_expression(&node.expr),
            Expr::UnaryOp(node) => self.visit_expression(&node.expr),
            Expr::BinOp(node) => {
                self.visit_expression(&node.left);
                self.visit_expression(&node.right);
            }
            Expr::IfExpr(node) => {
                self.visit_expression(&node.true_expr);
                node.false_expr
                    .iter()
                    .for_each(|inner| self.visit_expression(inner));
            }
            Expr::Var(_)
            | Expr::Const(_)
            | Expr::Slice(_)
            | Expr::Compare(_)
            | Expr::Test(_)
            | Expr::GetItem(_)
            | Expr::List(_)
            | Expr::Tuple(_)
            | Expr::Map(_) => {}
        }
    }
}

/// Returns whether `expr` reads the variable `name`, or that variable's attribute `key` if one is given. Filters, tests
/// and slices around the access are ignored.
fn is_access(expr: &Expr<'_>, name: &str, key: Option<&str>) -> bool {
    match expr {
        Expr::Filter(node) => node
            .expr
            .as_ref()
            .is_some_and(|inner| is_access(inner, name, key)),
        Expr::Test(node) => is_access(&node.expr, name, key),
        Expr::Slice(node) => is_access(&node.expr, name, key),
        Expr::Var(node) => key.is_none() && node.id == name,
        Expr::GetAttr(node) => key == Some(node.name) && is_variable(&node.expr, name),
        Expr::GetItem(node) => {
            let Expr::Const(subscript) = &node.subscript_expr else {
                return false;
            };
            key.is_some() && subscript.value.as_str() == key && is_variable(&node.expr, name)
        }
        Expr::Const(_)
        | Expr::UnaryOp(_)
        | Expr::BinOp(_)
        | Expr::Compare(_)
        | Expr::IfExpr(_)
        | Expr::Call(_)
        | Expr::List(_)
        | Expr::Tuple(_)
        | Expr::Map(_) => false,
    }
}

fn is_variable(expr: &Expr<'_>, name: &str) -> bool {
    matches!(expr, Expr::Var(variable) if variable.id == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn detect(source: &str) -> Result<ContentFormat, Error> {
        ContentFormats::detect(source).map(|formats| formats.for_engine(EngineDialect::Vllm))
    }

    #[test]
    fn loops_over_the_content_of_a_message_expect_parts() {
        let parts = [
            "{% for m in messages %}{% for c in m['content'] %}{{ c }}{% endfor %}{% endfor %}",
            "{% for m in messages[1:] %}{% if 1 %}{% for c in m.content | list %}{% endfor %}{% endif %}{% endfor %}",
            "{% set loop_messages = messages %}{% for m in loop_messages %}{% for c in m.content %}{% endfor %}{% endfor %}",
            "{% macro r(m) %}{% for c in m.content %}{% endfor %}{% endmacro %}{% for m in messages %}{{ r(m) }}{% endfor %}",
            "{% macro r(x) %}{% for c in x %}{% endfor %}{% endmacro %}{% for m in messages %}{% set t = r(x=m.content) | trim %}{% endfor %}",
            "{% for m in messages %}{% set content = m.content %}{% for c in content %}{% endfor %}{% endfor %}",
        ];
        for source in parts {
            assert_eq!(
                detect(source).expect("parses"),
                ContentFormat::Parts,
                "{source}"
            );
        }
        let text = [
            "{% for m in messages %}{{ m.content }}{% endfor %}",
            "{% for m in messages %}{% for c in m.tool_calls %}{% endfor %}{% endfor %}",
            "{% for m in others %}{% for c in m.content %}{% endfor %}{% endfor %}",
            "{% for m in messages %}{% for c in m.x.content %}{% endfor %}{% endfor %}",
            "{% macro r(content) %}{% for c in content %}{% endfor %}{% endmacro %}{% for m in messages %}{{ r(m.x) }}{% endfor %}",
        ];
        for source in text {
            assert_eq!(
                detect(source).expect("parses"),
                ContentFormat::Text,
                "{source}"
            );
        }
        assert!(detect("{% for %}").is_err());
    }
}
