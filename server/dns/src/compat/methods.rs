//! Released methods that were renamed or had tuple parameters. Each forwards to its successor.

#[doc(hidden)]
impl crate::answer::Answer {
    pub fn code(code: hickory_proto::op::ResponseCode) -> Self {
        Self::from_code(code)
    }
}
