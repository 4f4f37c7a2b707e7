//! Parses the positional arguments that select objects: `KIND[,KIND] [NAME…]` or `KIND/NAME…`.

use crate::client::failure::Failure;
use crate::client::kinds::{ALL, Resource};

/// The objects that a command line selects.
#[derive(Debug, Default, PartialEq)]
pub struct Targets {
    /// Objects selected by name, in the order given.
    pub named: Vec<(&'static Resource, String)>,
    /// Resource types selected in full, in the order given. Empty if any names were given.
    pub types: Vec<&'static Resource>,
}

impl Targets {
    /// Parses positional arguments.
    ///
    /// # Errors
    /// Returns kubectl's message for an unknown resource type or malformed arguments.
    pub fn parse(arguments: &[String]) -> Result<Self, Failure> {
        let slash_count = arguments.iter().filter(|argument| argument.contains('/')).count();
        if slash_count > 0 {
            if slash_count < arguments.len() {
                return Err(Failure::local(
                    "there is no need to specify a resource type as a separate argument when passing arguments in resource/name form (e.g. 'fairlead get resource/<resource_name>' instead of 'fairlead get resource resource/<resource_name>'",
                ));
            }
            let named = arguments.iter().map(|argument| parse_kind_and_name(argument)).collect::<Result<_, _>>()?;
            return Ok(Self { named, types: Vec::new() });
        }
        let Some((kinds, names)) = arguments.split_first() else { return Ok(Self::default()) };
        let types = parse_resource_types(kinds)?;
        if names.is_empty() {
            return Ok(Self { named: Vec::new(), types });
        }
        if names.iter().any(String::is_empty) {
            return Err(Failure::local("resource name may not be empty"));
        }
        if kinds.split(',').any(|kind| kind == "all") {
            return Err(Failure::local("you must specify only one resource"));
        }
        let named = types.iter().flat_map(|resource| names.iter().map(|name| (*resource, name.clone()))).collect();
        Ok(Self { named, types: Vec::new() })
    }

    /// Returns true if nothing is selected.
    pub fn is_empty(&self) -> bool {
        self.named.is_empty() && self.types.is_empty()
    }

    /// Returns the resource type if exactly one is involved.
    pub fn single_resource(&self) -> Option<&'static Resource> {
        let mut resources = self.named.iter().map(|(resource, _)| *resource).chain(self.types.iter().copied());
        let first = resources.next()?;
        resources.all(|resource| resource == first).then_some(first)
    }
}

/// Parses a list such as `svc,ep` and removes duplicates. `all` expands to the Kubernetes category of that name.
fn parse_resource_types(kinds: &str) -> Result<Vec<&'static Resource>, Failure> {
    let mut parsed: Vec<&'static Resource> = Vec::new();
    for kind in kinds.split(',').filter(|kind| !kind.is_empty()) {
        let expanded = if kind == "all" {
            ALL.iter().filter(|resource| resource.in_all).collect()
        } else {
            vec![Resource::parse(kind)?]
        };
        for resource in expanded {
            if !parsed.contains(&resource) {
                parsed.push(resource);
            }
        }
    }
    if parsed.is_empty() {
        Err(Failure::local(format!("the server doesn't have a resource type {kinds:?}")))
    } else {
        Ok(parsed)
    }
}

fn parse_kind_and_name(argument: &str) -> Result<(&'static Resource, String), Failure> {
    match argument.split_once('/') {
        Some((kind, name)) if !kind.is_empty() && !name.is_empty() && !name.contains('/') && !kind.contains(',') => {
            Ok((Resource::parse(kind)?, name.to_owned()))
        }
        _ => Err(Failure::local("arguments in resource/name form must have a single resource and name")),
    }
}

/// Returns kubectl's error for a command that was given neither resources nor `-f`.
pub fn no_resources_failure() -> Failure {
    Failure::local(
        "You must provide one or more resources by argument or filename.\nExample resource specifications include:\n   '-f rsrc.yaml'\n   '--filename=rsrc.json'\n   '<resource> <name>'\n   '<resource>'",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(arguments: &[&str]) -> Result<Targets, Failure> {
        Targets::parse(&arguments.iter().map(|&argument| argument.to_owned()).collect::<Vec<_>>())
    }

    fn format_named(targets: &Targets) -> String {
        targets.named.iter().map(|(resource, name)| format!("{}/{name} ", resource.singular)).collect()
    }

    #[test]
    fn parses_all_kubectl_argument_forms() {
        assert_eq!(format_named(&parse(&["svc", "a", "b"]).unwrap()), "service/a service/b ");
        assert_eq!(format_named(&parse(&["svc,po", "a"]).unwrap()), "service/a pod/a ");
        assert_eq!(format_named(&parse(&["svc/a", "pods/b"]).unwrap()), "service/a pod/b ");
        let types = |arguments: &[&str]| {
            parse(arguments).unwrap().types.iter().map(|resource| resource.short_name()).collect::<Vec<_>>()
        };
        assert_eq!(types(&["svc,ep,svc"]), ["svc", "ep"]);
        assert_eq!(types(&["all"]), ["po", "svc", "ds", "deploy", "sts"]);
        assert!(parse(&[]).unwrap().is_empty());
        assert_eq!(parse(&["svc/a", "svc/b"]).unwrap().single_resource().unwrap().short_name(), "svc");
        assert!(parse(&["svc,po"]).unwrap().single_resource().is_none());
    }

    #[test]
    fn rejects_malformed_arguments() {
        for (arguments, expected) in [
            (&["nope"] as &[&str], "the server doesn't have a resource type \"nope\""),
            (&["svc", "svc/a"], "there is no need to specify a resource type"),
            (&["svc/"], "must have a single resource and name"),
            (&["/a"], "must have a single resource and name"),
            (&["svc/a/b"], "must have a single resource and name"),
            (&["svc", "a", ""], "resource name may not be empty"),
            (&[","], "resource type"),
            (&["all", "x"], "only one resource"),
        ] {
            assert!(parse(arguments).unwrap_err().text().contains(expected), "{arguments:?}");
        }
    }
}
