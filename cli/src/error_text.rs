//! The text of an error with its causes.

/// Like `{error:#}`, but leaves out a cause that an earlier message has already quoted.
pub(crate) fn with_causes(error: &anyhow::Error) -> String {
    let mut text = error.to_string();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        if !text.contains(&format!(": {cause}")) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_each_cause_once() {
        let error = anyhow::anyhow!("timed out").context("failed to run nft: timed out").context("agent");
        assert_eq!(with_causes(&error), "agent: failed to run nft: timed out");
        assert_eq!(with_causes(&anyhow::anyhow!("full").context("cannot save")), "cannot save: full");
    }
}
