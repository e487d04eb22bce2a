//! Detects whether a template expects the content of a message as a string or as a list of parts.
//!
//! Both engines search for a loop over the content, by different rules. Filters, tests and slices are ignored.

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

/// The format that each engine finds for a template.
#[derive(Clone, Copy, Debug)]
pub(super) struct ContentFormats {
    vllm: ContentFormat,
    sglang: ContentFormat,
}

impl ContentFormats {
    pub(super) fn detect(source: &str) -> Result<Self, Error> {
        let template = parse(source, "chat_template", SyntaxConfig::default())?;
        let mut found = Found::default();
        found.statement(&template);
        let format = |has_parts| {
            if has_parts {
                ContentFormat::Parts
            } else {
                ContentFormat::Text
            }
        };
        Ok(Self {
            vllm: format(vllm_finds_parts(&found)),
            sglang: format(sglang_finds_parts(source, &found)),
        })
    }

    pub(super) const fn of(self, engine: EngineDialect) -> ContentFormat {
        match engine {
            EngineDialect::Vllm => self.vllm,
            EngineDialect::Sglang => self.sglang,
        }
    }
}

/// Follows `detect_jinja_template_content_format` in
/// [SGLang](https://github.com/sgl-project/sglang/blob/v0.5.23/python/sglang/srt/parser/jinja_template_utils.py).
fn sglang_finds_parts(source: &str, found: &Found<'_>) -> bool {
    let media = ["image", "audio", "video", "vision"];
    let is_content = |one: &Loop<'_>| is_content(one.over, &["message", "msg", "m"]);
    media.iter().any(|word| source.contains(word)) || found.loops.iter().any(is_content)
}

/// Follows `_iter_nodes_assign_content_item` in
/// [vLLM](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/renderers/hf.py).
fn vllm_finds_parts(found: &Found<'_>) -> bool {
    let mut lists = vec!["messages"];
    let mut at = 0;
    while let Some(name) = lists.get(at).copied() {
        for (target, value) in &found.assigned {
            if is_access(value, name, None) && !lists.contains(target) {
                lists.push(target);
            }
        }
        at += 1;
    }
    let is_over_list = |one: &&Loop<'_>| lists.iter().any(|name| is_access(one.over, name, None));
    let over_lists = found.loops.iter().filter(is_over_list);
    let messages: Vec<_> = over_lists.map(|one| one.target).collect();
    found.loops.iter().any(|one| match (one.over, one.within) {
        (Expr::Var(over), None) => over.id == "content",
        (Expr::Var(over), Some(within)) => {
            let passes = |call: &&Call<'_>| passes_content(call, within, over.id, &messages);
            found.calls.iter().any(passes)
        }
        (over, _) => is_content(over, &messages),
    })
}

/// Returns whether `call` passes the content of one of `messages` to a parameter of a macro.
fn passes_content(call: &Call<'_>, to: &Macro<'_>, parameter: &str, messages: &[&str]) -> bool {
    let is_named = |expr: &Expr<'_>, name: &str| matches!(expr, Expr::Var(of) if of.id == name);
    let passes = |(nth, argument): (usize, &CallArg<'_>)| match argument {
        CallArg::Pos(value) => {
            to.args
                .get(nth)
                .is_some_and(|name| is_named(name, parameter))
                && is_content(value, messages)
        }
        CallArg::Kwarg(name, value) => *name == parameter && is_content(value, messages),
        CallArg::PosSplat(_) | CallArg::KwargSplat(_) => false,
    };
    is_named(&call.expr, to.name) && call.args.iter().enumerate().any(passes)
}

fn is_content(expr: &Expr<'_>, messages: &[&str]) -> bool {
    messages
        .iter()
        .any(|name| is_access(expr, name, Some("content")))
}

/// A loop with a single target variable.
struct Loop<'a> {
    target: &'a str,
    over: &'a Expr<'a>,
    within: Option<&'a Macro<'a>>,
}

/// The assignments, loops and calls of a template.
#[derive(Default)]
struct Found<'a> {
    assigned: Vec<(&'a str, &'a Expr<'a>)>,
    loops: Vec<Loop<'a>>,
    calls: Vec<&'a Call<'a>>,
    /// The macro that is being visited.
    within: Option<&'a Macro<'a>>,
}

impl<'a> Found<'a> {
    fn all(&mut self, statements: &'a [Stmt<'a>]) {
        for statement in statements {
            self.statement(statement);
        }
    }

    fn statement(&mut self, statement: &'a Stmt<'a>) {
        match statement {
            Stmt::Template(of) => self.all(&of.children),
            Stmt::ForLoop(of) => {
                if let Expr::Var(target) = &of.target {
                    self.loops.push(Loop {
                        target: target.id,
                        over: &of.iter,
                        within: self.within,
                    });
                }
                self.all(&of.body);
                self.all(&of.else_body);
            }
            Stmt::IfCond(of) => {
                self.expression(&of.expr);
                self.all(&of.true_body);
                self.all(&of.false_body);
            }
            Stmt::EmitExpr(of) => self.expression(&of.expr),
            Stmt::Set(of) => {
                self.expression(&of.expr);
                if let Expr::Var(target) = &of.target {
                    self.assigned.push((target.id, &of.expr));
                }
            }
            Stmt::WithBlock(of) => self.all(&of.body),
            Stmt::SetBlock(of) => self.all(&of.body),
            Stmt::AutoEscape(of) => self.all(&of.body),
            Stmt::FilterBlock(of) => self.all(&of.body),
            Stmt::Block(of) => self.all(&of.body),
            Stmt::Macro(of) => {
                let outer = self.within.replace(of);
                self.all(&of.body);
                self.within = outer;
            }
            Stmt::CallBlock(of) => self.all(&of.macro_decl.body),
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

    /// Collects the calls whose result is written, assigned or tested, also through operators and filters.
    fn expression(&mut self, expr: &'a Expr<'a>) {
        match expr {
            Expr::Call(call) => {
                self.calls.push(call);
                self.expression(&call.expr);
            }
            Expr::Filter(of) => of.expr.iter().for_each(|inner| self.expression(inner)),
            Expr::GetAttr(of) => self.expression(&of.expr),
            Expr::UnaryOp(of) => self.expression(&of.expr),
            Expr::BinOp(of) => {
                self.expression(&of.left);
                self.expression(&of.right);
            }
            Expr::IfExpr(of) => {
                self.expression(&of.true_expr);
                of.false_expr
                    .iter()
                    .for_each(|inner| self.expression(inner));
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

/// Returns whether an expression is the variable, or its attribute `key`. Filters, tests and slices are ignored.
fn is_access(expr: &Expr<'_>, name: &str, key: Option<&str>) -> bool {
    match expr {
        Expr::Filter(of) => of
            .expr
            .as_ref()
            .is_some_and(|inner| is_access(inner, name, key)),
        Expr::Test(of) => is_access(&of.expr, name, key),
        Expr::Slice(of) => is_access(&of.expr, name, key),
        Expr::Var(of) => key.is_none() && of.id == name,
        Expr::GetAttr(of) => {
            key == Some(of.name) && is_access(&of.expr, name, None) && is_var(&of.expr)
        }
        Expr::GetItem(of) => {
            let is_key = matches!(&of.subscript_expr, Expr::Const(of) if of.value.as_str() == key && key.is_some());
            is_key && is_var(&of.expr) && is_access(&of.expr, name, None)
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

const fn is_var(expr: &Expr<'_>) -> bool {
    matches!(expr, Expr::Var(_))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn detect(source: &str) -> Result<ContentFormat, Error> {
        ContentFormats::detect(source).map(|formats| formats.of(EngineDialect::Vllm))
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
