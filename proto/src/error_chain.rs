//! The causes of an error.

use std::error::Error;

/// Returns `error`, and then each of its causes.
pub fn chain<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// Returns the message of the innermost cause of `error`, which is usually the actionable one.
#[must_use]
pub fn root_cause(error: &dyn Error) -> String {
    error.source().and_then(|source| chain(source).last()).map_or_else(|| error.to_string(), ToString::to_string)
}

/// Joins the messages of `error` and its causes, leaving out a cause that an earlier message has already quoted.
#[must_use]
pub fn with_causes(error: &(dyn Error + 'static)) -> String {
    let mut text = error.to_string();
    for cause in chain(error).skip(1).map(ToString::to_string) {
        if !text.contains(&format!(": {cause}")) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{0}")]
    struct Layer(&'static str, #[source] Option<Box<dyn Error>>);

    fn layers(messages: &[&'static str]) -> Box<dyn Error> {
        let wrap = |cause, message| Some(Box::new(Layer(message, cause)) as Box<dyn Error>);
        messages.iter().copied().rev().fold(None, wrap).unwrap()
    }

    #[test]
    fn finds_the_innermost_cause() {
        assert_eq!(root_cause(&*layers(&["transport error", "tcp connect error", "refused"])), "refused");
        assert_eq!(root_cause(&*layers(&["refused"])), "refused");
    }

    #[test]
    fn names_each_cause_once() {
        let error = layers(&["agent", "failed to run nft: timed out", "timed out"]);
        assert_eq!(with_causes(&*error), "agent: failed to run nft: timed out");
        assert_eq!(with_causes(&*layers(&["cannot save", "full"])), "cannot save: full");
    }
}
