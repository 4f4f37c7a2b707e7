//! Lets a loop log an error when it appears or changes, instead of at every pass.

use std::fmt::Display;

/// The error of the previous pass, if it had one.
#[derive(Default)]
pub(crate) struct LastError(Option<String>);

impl LastError {
    /// Records the result of a pass. Returns its error, unless the previous pass had the same one.
    pub(crate) fn update<T, E: Display>(&mut self, result: &Result<T, E>) -> Option<&str> {
        let error = result.as_ref().err().map(E::to_string);
        if error == self.0 {
            return None;
        }
        self.0 = error;
        self.0.as_deref()
    }

    /// Returns the error of the last pass.
    pub(crate) fn get(&self) -> Option<&str> {
        self.0.as_deref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_is_returned_again_only_after_a_change() {
        let mut last = LastError::default();
        let passes = [Err("a"), Err("a"), Err("b"), Ok(()), Err("b")];
        let logged = passes.map(|result| last.update(&result).unwrap_or_default().to_owned());
        assert_eq!(logged, ["a", "", "b", "", "b"]);
    }
}
