//! Released methods that were renamed or had tuple parameters. Each forwards to its successor.

#[doc(hidden)]
impl crate::fields::ManagedFields {
    pub fn of(object: &serde_json::Value) -> Result<Self, String> {
        Self::from_object(object)
    }
}

#[doc(hidden)]
impl crate::fields::FieldSet {
    pub fn has(&self, path: &[crate::fields::PathElement]) -> bool {
        Self::contains(self, path)
    }
}

#[doc(hidden)]
impl crate::patch::PatchType {
    pub fn of_content_type(value: &str) -> Option<Self> {
        Self::from_content_type(value)
    }
}

#[doc(hidden)]
impl crate::patch::PatchError {
    pub fn unfit(message: impl Into<String>) -> Self {
        Self::unprocessable(message)
    }
}

#[doc(hidden)]
impl<'a> crate::schema_cursor::SchemaCursor<'a> {
    pub fn of(definitions: &'a crate::schema_cursor::Definitions, name: &str) -> Option<Self> {
        Self::for_definition(definitions, name)
    }
    pub fn says(self, name: &str) -> Option<&'a serde_json::Value> {
        Self::keyword(self, name)
    }
    pub fn list(self) -> crate::schema_cursor::ListType<'a> {
        Self::list_type(self)
    }
}
