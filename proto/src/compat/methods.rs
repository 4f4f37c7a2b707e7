//! Released methods that were renamed or had tuple parameters. Each forwards to its successor.

#[doc(hidden)]
impl crate::model::annotations::Scheduler {
    pub fn named(name: &str) -> Option<Self> {
        Self::from_name(name)
    }
}

#[doc(hidden)]
impl crate::model::selector::LabelSelector {
    pub fn texts(&self) -> impl Iterator<Item = &str> {
        Self::required_strings(self)
    }
}

#[doc(hidden)]
impl crate::model::selector::FieldSelector {
    pub fn texts(&self) -> impl Iterator<Item = &str> {
        Self::required_strings(self)
    }
}

#[doc(hidden)]
impl crate::model::workload::Source {
    pub fn named(name: &str) -> Option<Self> {
        Self::from_name(name)
    }
}

#[doc(hidden)]
impl<'a> crate::model::workload::WorkloadAnnotations<'a> {
    pub fn read(annotations: &'a std::collections::BTreeMap<String, String>) -> Option<Self> {
        Self::parse(annotations)
    }
    pub fn of(pod: &'a crate::v1::Pod, node: &str) -> Option<Self> {
        Self::from_pod(pod, node)
    }
}

#[doc(hidden)]
impl crate::model::Invalid {
    pub fn of_type(field: impl Into<String>, detail: &str) -> Self {
        Self::wrong_type(field, detail)
    }
    pub fn is_of_type(&self) -> bool {
        Self::is_wrong_type(self)
    }
}

#[doc(hidden)]
#[cfg(feature = "rpc")]
impl crate::tasks::Tasks {
    pub fn spawn_quiet(&mut self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        Self::spawn_infallible(self, name, task)
    }
    pub async fn until_end(&mut self) -> Result<(), crate::tasks::Ended> {
        Self::wait(self).await
    }
}
