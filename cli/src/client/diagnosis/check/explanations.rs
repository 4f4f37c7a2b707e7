//! The explanations that `check --explain` prints. They are the sections of CHECKS.md, which is part of the program
//! because a host may have nothing else.

use super::topic;

const MANUAL: &str = include_str!("../../../../../docs/CHECKS.md");

/// Returns the explanation of a topic as plain text.
///
/// # Errors
/// Returns a message that lists the topics if there is no such one.
pub fn explain(name: &str) -> Result<String, String> {
    let anchor = |title: &str| title.to_lowercase().replace(' ', "-");
    let wanted = anchor(name.rsplit('#').next().unwrap_or(name));
    let mut sections = MANUAL.split("\n### ").skip(1).filter_map(|section| section.split_once('\n'));
    let Some((title, rest)) = sections.find(|(title, _)| anchor(title) == wanted) else {
        return Err(format!("there is no topic {name:?}; the topics are {}", topic::ALL.join(", ")));
    };
    let body = rest.split("\n## ").next().unwrap_or(rest);
    let lines = body.lines().filter(|line| !line.starts_with("```"));
    let text = lines.collect::<Vec<_>>().join("\n");
    Ok(format!("{title}\n\n{}\n", without_links(text.trim())))
}

/// Replaces each Markdown link with its text, because its target is not on this host.
fn without_links(markdown: &str) -> String {
    let mut text = String::new();
    let mut rest = markdown;
    while let Some((before, after)) = rest.split_once("](") {
        let (Some((plain, label)), Some((_, following))) = (before.rsplit_once('['), after.split_once(')')) else {
            break;
        };
        text += plain;
        text += label;
        rest = following;
    }
    text + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_topic_has_an_explanation_without_links() {
        for name in topic::ALL.iter() {
            let text = explain(name).unwrap();
            assert!(text.lines().count() > 2 && !text.contains("](") && !text.contains("\n## "), "{text}");
        }
        assert_eq!(explain("CHECKS.md#tokens"), explain("Tokens"));
        assert!(explain("token").unwrap_err().contains("tokens"));
        assert_eq!(without_links("[ok] see [the page](a.md#b)."), "[ok] see the page.");
    }
}
