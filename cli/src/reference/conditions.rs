//! Renders `conditions.md`: the node conditions that agents report.

use super::markdown::table;
use fairlead_agent::internal::{CONDITION_TYPES, ConditionType, MovedAddresses};

const INTRODUCTION: &str = "# Node conditions

Each agent examines its host and reports these conditions, some only while they apply. `fairlead describe node NAME` shows
them. Each name links to its reasons and their fixes, which `fairlead check --explain NAME` prints too.

";

const COLUMNS: &str = "**Moves addresses:** while the condition fails, the node gives up these LoadBalancer addresses of the affected
Services. Addresses also move for other reasons, such as a failing address hook.

**Early:** the agent can have the result before its first sync. It sends no report until it also has a condition that is not early.
";

pub fn render() -> String {
    let rows: Vec<_> = CONDITION_TYPES.iter().map(row).collect();
    let conditions = table(["Condition", "Meaning when it passes", "Moves addresses", "Early"], &rows);
    format!("{INTRODUCTION}{conditions}{COLUMNS}")
}

fn row(condition: &ConditionType) -> [String; 4] {
    let link = format!("[`{}`](../CHECKS.md#{})", condition.name, condition.name.to_lowercase());
    let moves = match condition.moves {
        MovedAddresses::None => "",
        MovedAddresses::Routed => "Of `Routed` pools",
        MovedAddresses::All => "Of all pools",
    };
    let early = if condition.is_early { "Yes" } else { "" };
    [link, condition.meaning.to_owned(), moves.to_owned(), early.to_owned()]
}
