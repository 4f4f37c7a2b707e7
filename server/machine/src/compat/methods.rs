//! Released methods that were renamed or had tuple parameters. Each forwards to its successor.

#[doc(hidden)]
impl crate::allocate::Pool {
    pub fn of_ports(first: u16, last: u16) -> Self {
        Self::for_ports(first, last)
    }
    pub fn taken(&self) -> u128 {
        Self::allocated_count(self)
    }
}

#[doc(hidden)]
impl crate::allocate::AddressPool {
    pub fn of_cidr(net: ipnet::IpNet) -> Self {
        Self::for_cidr(net)
    }
    pub fn next(&self, seed: u64) -> Option<std::net::IpAddr> {
        Self::next_except(self, seed, |_| None)
    }
    pub fn range(&self) -> String {
        Self::cidr_string(self)
    }
    pub fn taken(&self) -> u128 {
        Self::allocated_count(self)
    }
}

#[doc(hidden)]
impl crate::ranges::Ranges {
    pub fn of(&self, family: &str) -> Option<&crate::allocate::AddressPool> {
        Self::pool(self, family)
    }
    pub fn text(&self) -> String {
        Self::cidr_string(self)
    }
    pub fn taken(&self) -> u128 {
        Self::allocated_count(self)
    }
}

#[doc(hidden)]
impl crate::StoredObject<'_> {
    pub fn may_have(&self, texts: &[&str]) -> bool {
        Self::may_contain(self, texts)
    }
}

#[doc(hidden)]
impl crate::Packed {
    pub fn shared(&self) -> prost::bytes::Bytes {
        Self::to_shared_bytes(self)
    }
    pub fn object(&self) -> fairlead_proto::model::ObjectRef {
        Self::decode(self)
    }
    pub fn mentions(&self, text: &str) -> bool {
        Self::contains_text(self, text)
    }
}

#[doc(hidden)]
impl crate::State {
    pub fn decoded(
        &self,
        key: Option<&fairlead_proto::v1::ObjectKey>,
        encoded: &prost::bytes::Bytes,
    ) -> fairlead_proto::model::ObjectRef {
        Self::decode_cached(self, key, encoded)
    }
    pub fn held_after<'a>(
        &'a self,
        kind: fairlead_proto::v1::Kind,
        namespace: &str,
        after: Option<&fairlead_proto::model::Key>,
    ) -> impl Iterator<Item = (&'a fairlead_proto::model::Key, crate::StoredObject<'a>)> + use<'a> {
        Self::list_stored_after(self, kind, namespace, after)
    }
    pub fn has_leases_of(&self, other: &Self) -> bool {
        Self::has_same_leases(self, other)
    }
}

#[doc(hidden)]
impl crate::Applied {
    pub fn answer(&self) -> fairlead_proto::internal::v1::Outcome {
        Self::full_outcome(self)
    }
}

#[doc(hidden)]
impl crate::history::History {
    pub fn ended(&self, namespace: &str) -> u64 {
        Self::namespace_deleted_at(self, namespace)
    }
    pub fn of<'a>(
        &'a self,
        key: &'a fairlead_proto::model::Key,
        after: u64,
    ) -> Result<impl Iterator<Item = std::sync::Arc<crate::Change>> + 'a, crate::history::Compacted> {
        Self::object_changes(self, key, after)
    }
    pub fn before(
        &self,
        revision: u64,
    ) -> Result<
        std::collections::BTreeMap<fairlead_proto::model::Key, Option<fairlead_proto::model::ObjectRef>>,
        crate::history::Compacted,
    > {
        Self::objects_at(self, revision)
    }
    pub fn objects_at(
        &self,
        revision: u64,
    ) -> Result<
        std::collections::BTreeMap<fairlead_proto::model::Key, Option<fairlead_proto::model::ObjectRef>>,
        crate::history::Compacted,
    > {
        Self::objects_of_kinds_at(self, &fairlead_proto::v1::Kind::ALL, revision)
    }
}
