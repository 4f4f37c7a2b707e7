//! Released methods that were renamed or had tuple parameters. Each forwards to its successor.

#[doc(hidden)]
impl crate::answer::Answer {
    pub fn code(code: hickory_proto::op::ResponseCode) -> Self {
        Self::from_code(code)
    }
}

#[doc(hidden)]
impl crate::zone::Zone {
    pub fn place(&self, name: &hickory_proto::rr::Name) -> Option<crate::zone::ZoneName> {
        Self::parse_name(self, name)
    }
}
