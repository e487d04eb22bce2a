//! Generated parts of the pages in `gateway-plugin/docs`. The gateway's test of `metrics.md` uses this file, too.

/// Checks the text between each `<!-- generated: NAME -->` and `<!-- end -->`. `COVEY_WRITE_GOLDEN=1` writes it.
pub(super) fn check(page: &str, mut generate: impl FnMut(&str) -> String) {
    const START: &str = "<!-- generated: ";
    const END: &str = "<!-- end -->";
    let path = format!("{}/../docs/{page}", env!("CARGO_MANIFEST_DIR"));
    let old = std::fs::read_to_string(&path).expect("the page exists");
    let (head, parts) = old.split_once(START).expect("a generated part");
    let mut new = head.to_owned();
    for part in parts.split(START) {
        let (name, _) = part.split_once(" -->").expect("a name");
        let (_, prose) = part.split_once(END).expect("an end");
        new += &format!(
            "{START}{name} -->\n\n{}\n\n{END}{prose}",
            generate(name).trim()
        );
    }
    if new != old {
        let line = new
            .lines()
            .find(|line| !old.contains(line))
            .unwrap_or_default();
        assert!(
            std::env::var_os("COVEY_WRITE_GOLDEN").is_some(),
            "{page} is stale; run `make reference`\n{line}"
        );
        std::fs::write(path, new).expect("the page can be written");
    }
}

/// Returns a table in Markdown, or nothing if it has no rows.
pub(super) fn table<const N: usize>(
    head: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let line = |row: [String; N]| {
        format!(
            "| {} |\n",
            row.map(|it| escaped(&it).replace('\n', " ").replace('|', "\\|"))
                .join(" | ")
        )
    };
    let lines: String = rows.into_iter().map(line).collect();
    if lines.is_empty() {
        return lines;
    }
    format!("\n| {} |\n|{}\n{lines}", head.join(" | "), "---|".repeat(N))
}

/// Escapes emphasis and HTML outside of code.
pub(super) fn escaped(text: &str) -> String {
    let parts = text
        .split('`')
        .enumerate()
        .map(|(nth, part)| match nth % 2 {
            0 => part.replace('*', "\\*").replace('<', "&lt;"),
            _ => part.to_owned(),
        });
    parts.collect::<Vec<_>>().join("`")
}
