//! Renders the report of `check` for a terminal: the problems first, and then one line for each area without any. Pure.

use super::{Section, summarize, topic};
use crate::client::diagnosis::check::resolution::format_addresses;
use crate::client::diagnosis::findings::{Finding, Impact, Level};
use crate::client::plural::{counted, counted_as};

/// How the name of a node's section begins.
const NODE_PREFIX: &str = "node ";

pub fn render(sections: &[Section]) -> String {
    let body = render_lost_quorum(sections).unwrap_or_else(|| render_areas(sections));
    format!("{body}{} To see every check, pass --all.\n", conclude(sections))
}

/// Like the summary for scripts, but agrees with `status` on what is a problem.
fn conclude(sections: &[Section]) -> String {
    let summary = summarize(sections).trim_end().to_owned();
    let findings = || sections.iter().flat_map(|section| &section.findings);
    let problems = findings().filter(|finding| finding.is_problem()).count();
    if problems == 0 && findings().any(|finding| finding.impact == Impact::Maintenance) {
        "Only drained hosts are down.".to_owned()
    } else if problems > 0 && summary.starts_with("All is well") {
        format!("{} attention.", counted_as(problems, "problem needs", "problems need"))
    } else {
        summary
    }
}

/// Without a quorum most checks fail, so only those of the members are shown.
fn render_lost_quorum(sections: &[Section]) -> Option<String> {
    let findings = sections.iter().flat_map(|section| &section.findings);
    let problems: Vec<&Finding> = findings.filter(|it| matches!(it.level, Level::Wrong | Level::Warn)).collect();
    let failures = |topic| problems.iter().filter(move |it| it.level == Level::Wrong && it.topic == topic);
    // The finding about the quorum follows the one about the leader, and explains it.
    let cause = failures(topic::LEADER).next_back()?;
    let shown: Vec<String> = std::iter::once(cause).chain(failures(topic::MEMBERS)).map(|it| it.render(true)).collect();
    let mut text = format!("cluster\n{}", shown.concat());
    if problems.len() > shown.len() {
        let folded = counted(problems.len() - shown.len(), "further finding");
        text += &Finding::note(format!("{folded} may follow from that")).render(false);
    }
    Some(text)
}

fn render_areas(sections: &[Section]) -> String {
    let has = |section: &Section, level| section.findings.iter().any(|finding| finding.level == level);
    let (mut troubled, healthy): (Vec<&Section>, Vec<&Section>) =
        sections.iter().partition(|section| has(section, Level::Wrong) || has(section, Level::Warn));
    troubled.sort_by_key(|section| !has(section, Level::Wrong));

    let mut text = String::new();
    for section in troubled {
        text += &format!("{}\n", section.name);
        for level in [Level::Wrong, Level::Warn] {
            text.extend(section.findings.iter().filter(|it| it.level == level).map(|finding| finding.render(true)));
        }
        text += &render_advice(section);
        text.push('\n');
    }
    let (mut nodes, mut advice) = (Vec::new(), String::new());
    for section in healthy {
        match section.name.strip_prefix(NODE_PREFIX) {
            Some(node) => {
                nodes.push(node);
                advice += &render_advice(section);
            }
            None => {
                text += &describe_healthy(section).render(false);
                text += &render_advice(section);
            }
        }
    }
    if !nodes.is_empty() {
        let noun = if nodes.len() == 1 { "node" } else { "nodes" };
        text += &Finding::ok(format!("{noun} {}", format_addresses(nodes.iter()))).render(false);
    }
    text + &advice
}

fn render_advice(section: &Section) -> String {
    section.findings.iter().filter(|finding| finding.is_advice).map(|finding| finding.render(false)).collect()
}

/// An area in which no check has passed is not called healthy.
fn describe_healthy(section: &Section) -> Finding {
    match section.findings.first() {
        Some(first) if section.findings.iter().all(|finding| finding.level == Level::Note) => {
            // The rest may introduce details, which are left out here.
            let summary =
                if first.details.is_empty() { &first.text } else { first.text.split(", ").next().unwrap_or_default() };
            Finding::note(format!("{}: {summary}", section.name))
        }
        _ => Finding::ok(section.name.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folds_the_consequences_of_a_lost_quorum() {
        let wrong = |text: &str, topic| Finding::wrong(text, "").with_topic(topic);
        let members = vec![
            wrong("n2 is down", topic::MEMBERS),
            wrong("no leader", topic::LEADER),
            wrong("no quorum", topic::LEADER),
        ];
        let text = render(&[Section::new("members", members), Section::new("node n1", vec![wrong("stale", "")])]);
        let expected =
            "cluster\n  [wrong] no quorum\n  [wrong] n2 is down\n  [note]  2 further findings may follow from that\n";
        assert!(text.starts_with(expected), "{text}");
    }

    #[test]
    fn all_is_not_well_with_a_failed_copy_or_a_service_that_is_down() {
        let conclusion = |finding| conclude(&[Section::new("workloads", vec![finding])]);
        assert_eq!(conclusion(Finding::warn("old", "")), "All is well, with 1 warning.");
        assert_eq!(conclusion(Finding::problem("failed", "")), "1 problem needs attention.");
        let outage = Finding { impact: Impact::Outage, ..Finding::unexamined("no endpoint", "") };
        assert!(conclusion(outage).contains("A Service is down"));
    }

    #[test]
    fn problems_come_first_and_each_healthy_area_takes_a_line() {
        let healthy = |name: &str| Section::new(name, vec![Finding::ok("a"), Finding::note("b")]);
        let sections = [
            Section::new("servers", vec![Finding::ok("a"), Finding::note("b"), Finding::advice("add one")]),
            Section::new("tokens", vec![Finding::ok("c"), Finding::warn("old", "delete it")]),
            Section::new("traffic", vec![Finding::note("not tested")]),
            healthy("node n1"),
            Section::new("node n2", vec![Finding::warn("slow", ""), Finding::wrong("down", "start it")]),
            healthy("node n3"),
        ];
        let expected = "node n2\n  [wrong] down\n          hint: start it\n  [warn]  slow\n\n\
                        tokens\n  [warn]  old\n          hint: delete it\n\n\
                        \x20 [ok]    servers\n  [note]  add one\n  [note]  traffic: not tested\n\
                        \x20 [ok]    nodes n1, n3\n\
                        Something is wrong. To see every check, pass --all.\n";
        assert_eq!(render(&sections), expected);
    }
}
