//! Renders `nft` scripts for tables, sets and chains, and parses the output of `nft list`. Pure.

use crate::plan::Family;
use crate::plan::nftables::op::render_element;
use crate::plan::nftables::set::{Set, family_name};
use crate::plan::nftables::structure::{PICKS, TABLE};
use crate::plan::nftables::{Op, Structure};
use std::collections::BTreeMap;
use std::fmt::Write as _;

/// So many elements fit any transaction, so [`halve_script`] need not split a line.
const ELEMENTS_PER_LINE: usize = 500;

/// Returns whether `ops` delete and recreate the table of `family`. Its elements must then be added in the same
/// transaction, or packets would briefly see empty sets.
#[must_use]
pub fn is_rebuilt(ops: &[Op], family: Family) -> bool {
    let is_drop = |op: &Op| matches!(op, Op::DropTable { family: op_family } if *op_family == family);
    let is_create = |op: &Op| matches!(op, Op::Table { family: op_family } if *op_family == family);
    ops.iter().any(is_drop) && ops.iter().any(is_create)
}

/// Renders the commands that add the elements of a recreated table.
fn render_elements(ops: &[Op], family: Family) -> String {
    let mut sets: BTreeMap<Set, Vec<String>> = BTreeMap::new();
    for op in ops {
        if let Op::Put { family: op_family, set, key, data, .. } = op
            && *op_family == family
        {
            sets.entry(*set).or_default().push(render_element(family, *set, key, data));
        }
    }
    let family = family_name(family);
    let mut script = String::new();
    for (set, elements) in sets {
        for elements in elements.chunks(ELEMENTS_PER_LINE) {
            let _ = writeln!(script, "add element {family} {TABLE} {} {{ {} }}", set.name(), elements.join(", "));
        }
    }
    script
}

/// Splits a script of this module into two that can run one after the other. A chain's rules stay with the command that
/// flushes it. Returns `None` if there is no place to split.
pub(super) fn halve_script(script: &str) -> Option<(&str, &str)> {
    let line_starts = script.trim_end().match_indices('\n').map(|(index, _)| index + 1);
    let boundaries = line_starts.filter(|start| !script[*start..].starts_with("add rule "));
    let middle = boundaries.min_by_key(|start| start.abs_diff(script.len() / 2))?;
    Some(script.split_at(middle))
}

/// Renders the script that creates and updates tables, sets and chains; empty if `ops` need none.
#[must_use]
pub fn render_create_script(ops: &[Op]) -> String {
    let mut parts = [String::new(), String::new(), String::new(), String::new()];
    let rebuilt = Family::ALL.into_iter().filter(|family| is_rebuilt(ops, *family));
    parts[3] = rebuilt.map(|family| render_elements(ops, family)).collect();
    for op in ops {
        let [declare, fill, link, _] = &mut parts;
        // Writing to a string can't fail.
        let _ = match op {
            Op::DropTable { family } => {
                let family = family_name(*family);
                // Add the table first, so that deleting it succeeds even if it does not exist.
                writeln!(declare, "add table {family} {TABLE}\ndelete table {family} {TABLE}")
            }
            Op::Table { family } => writeln!(declare, "add table {} {TABLE}", family_name(*family)),
            Op::Declare { family, name, lines } => {
                let kind = if lines.first().is_some_and(|line| line.contains(" : ")) { "map" } else { "set" };
                writeln!(declare, "add {kind} {} {TABLE} {name} {{ {} ; }}", family_name(*family), lines.join(" ; "))
            }
            Op::Chain { family, name, lines } => render_chain(declare, fill, family_name(*family), name, lines),
            Op::Unpick { family, class } if is_class_reassigned(ops, *family, *class) => {
                writeln!(link, "delete element {} {TABLE} {PICKS} {{ {class:x}0:0 }}", family_name(*family))
            }
            Op::Pick { family, class, chain } => {
                writeln!(link, "add element {} {TABLE} {PICKS} {{ {class:x}0:0 : goto {chain} }}", family_name(*family))
            }
            _ => Ok(()),
        };
    }
    parts.concat()
}

/// Returns whether `ops` assign the number `class` again.
fn is_class_reassigned(ops: &[Op], family: Family, class: u16) -> bool {
    ops.iter().any(|op| matches!(op, Op::Pick { family: op_family, class: op_class, .. } if (*op_family, *op_class) == (family, class)))
}

fn render_chain(
    declare: &mut String,
    fill: &mut String,
    family: &str,
    name: &str,
    lines: &[String],
) -> std::fmt::Result {
    let (hook, rules) = match lines.split_first() {
        Some((first, rest)) if first.starts_with("type ") => (Some(first), rest),
        _ => (None, lines),
    };
    match hook {
        Some(hook) => writeln!(declare, "add chain {family} {TABLE} {name} {{ {hook} }}")?,
        None => writeln!(declare, "add chain {family} {TABLE} {name}")?,
    }
    writeln!(fill, "flush chain {family} {TABLE} {name}")?;
    for rule in rules {
        writeln!(fill, "add rule {family} {TABLE} {name} {rule}")?;
    }
    Ok(())
}

/// Renders the script that deletes class mappings, chains and sets; empty if `ops` need none.
#[must_use]
pub fn render_delete_script(ops: &[Op]) -> String {
    let mut parts = [String::new(), String::new(), String::new(), String::new()];
    for op in ops {
        let [unlink, flush, chains, sets] = &mut parts;
        let _ = match op {
            Op::Unpick { family, class } if !is_class_reassigned(ops, *family, *class) => {
                writeln!(unlink, "delete element {} {TABLE} {PICKS} {{ {class:x}0:0 }}", family_name(*family))
            }
            Op::DropChain { family, name } => {
                let family = family_name(*family);
                let _ = writeln!(flush, "flush chain {family} {TABLE} {name}");
                writeln!(chains, "delete chain {family} {TABLE} {name}")
            }
            Op::Undeclare { family, name } => writeln!(sets, "delete set {} {TABLE} {name}", family_name(*family)),
            _ => Ok(()),
        };
    }
    parts.concat()
}

/// Returns a chain's lines without the hook declaration of a base chain.
#[must_use]
pub fn rules(lines: &[String]) -> &[String] {
    lines.split_first().filter(|(first, _)| first.starts_with("type ")).map_or(lines, |(_, rules)| rules)
}

/// Parses Fairlead's table from the output of `nft --terse list ruleset`. Returns `None` if the table is absent.
#[must_use]
pub fn parse_table(text: &str, family: Family) -> Option<Structure> {
    let head = format!("table {} {TABLE} {{", family_name(family));
    let mut lines = text.lines().skip_while(|line| *line != head);
    lines.next().map(|_| parse_structure(lines.take_while(|line| *line != "}")))
}

fn parse_structure<'a>(lines: impl Iterator<Item = &'a str>) -> Structure {
    let mut structure = Structure::default();
    let mut block: Option<(bool, String, Vec<String>)> = None;
    for line in lines.map(str::trim) {
        let words: Vec<&str> = line.split(' ').collect();
        match (&mut block, words.as_slice()) {
            (None, [kind @ ("set" | "map" | "chain"), name, "{"]) => {
                block = Some((*kind == "chain", (*name).to_owned(), Vec::new()));
            }
            (Some(_), ["}"]) => {
                if let Some((is_chain, name, lines)) = block.take() {
                    let target = if is_chain { &mut structure.chains } else { &mut structure.sets };
                    target.insert(name, lines);
                }
            }
            (Some((_, _, lines)), _) if !line.is_empty() => lines.push(line.to_owned()),
            _ => {}
        }
    }
    structure
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn halves_a_script_between_chains() {
        let long = "flush chain ip t a\nadd rule ip t a counter\nadd rule ip t a counter\nadd rule ip t a drop\n";
        let short = "flush chain ip t b\n";
        assert_eq!(halve_script(&format!("{long}{short}")), Some((long, short)));
        assert_eq!(halve_script(long), None);
    }

    #[test]
    fn parses_only_our_table() {
        let foreign_table =
            |name: &str| format!("table ip {name} {{\n\tchain x {{\n\t\tdrop\n\t}}\n\tchain y {{\n\t}}\n}}\n");
        let ours = "table ip fairlead {\n\tmap pools {\n\t\ttype classid : classid\n\t}\n\n\tchain x {\n\t\ttype nat hook output priority -100; policy accept;\n\t\tjump services\n\t}\n\tchain empty {\n\t}\n}\n";
        let text = [&foreign_table("fairlead2"), ours, &foreign_table("nat")].concat();
        let structure = parse_table(&text, Family::V4).unwrap();
        assert_eq!(structure.sets["pools"], ["type classid : classid"]);
        assert_eq!(structure.chains["x"].len(), 2);
        assert!(structure.chains["empty"].is_empty());
        assert!(!structure.chains.contains_key("y"), "foreign tables must be ignored");
        assert_eq!(parse_table(&text, Family::V6), None);
    }

    #[test]
    fn declares_chains_before_jumps() {
        let chain =
            |name: &str, rule: &str| Op::Chain { family: Family::V4, name: name.into(), lines: vec![rule.into()] };
        let text = render_create_script(&[chain("a", "jump b"), chain("b", "drop")]);
        assert!(text.find("add chain ip fairlead b").unwrap() < text.find("jump b").unwrap(), "{text}");
        assert_eq!(render_create_script(&[]), "");
        assert_eq!(render_delete_script(&[chain("a", "drop")]), "");
    }
}
