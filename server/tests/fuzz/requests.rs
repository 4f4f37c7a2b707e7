//! Fuzzes the parts of a request that precede the body: path, query, `Accept` header, selectors and continue tokens.

use super::driver::{Target, fuzz};
use super::world;
use axum::http::Method;
use fairlead_kube::accept::{Endpoint, Wanted, wanted};
use fairlead_kube::table::Include;
use fairlead_proto::internal::v1::{Delete, command};
use fairlead_proto::model::selector::{FieldSelector, LabelSelector};
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::{FieldValidation, Kind, Object, ObjectMeta, Service, ServiceSpec};
use fairlead_server::api::list::{self, Page, Selection, Unlisted};
use fairlead_server::kube::failure::Failure;
use fairlead_server::kube::request::{self, Asked, Path, Revision, Target as RequestTarget};
use fairlead_server::kube::view::{Selected, View};
use fairlead_server::machine::Snapshot;
use form_urlencoded::Serializer;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;

/// Splits an input into three lines, replacing invalid UTF-8.
pub fn lines(input: &[u8]) -> [String; 3] {
    let text = String::from_utf8_lossy(input);
    let mut lines = text.splitn(3, '\n').map(str::to_owned);
    [(); 3].map(|()| lines.next().unwrap_or_default())
}

/// Asserts that `failure` is a well-formed `Status` with one of the client error `codes`, and returns its message.
pub fn refused(failure: &Failure, codes: &[u16]) -> String {
    assert!(codes.contains(&failure.code), "{} {}", failure.code, failure.message);
    let status = failure.status();
    assert_eq!((&status["kind"], &status["code"]), (&json!("Status"), &json!(failure.code)));
    assert!(!failure.message.is_empty() && failure.message.len() < 256 * 1024);
    failure.message.clone()
}

#[test]
fn paths_and_queries() {
    let words = [
        "/api/v1/",
        "/apis/",
        "namespaces/",
        "services",
        "pods",
        "endpointslices",
        "discovery.k8s.io",
        "/status",
        "%2e",
        "%2F",
        "%00",
        "%25",
        "/..",
        "//",
        "labelSelector=",
        "fieldSelector=",
        "limit=",
        "continue=",
        "resourceVersion=",
        "resourceVersionMatch=Exact",
        "resourceVersionMatch=NotOlderThan",
        "watch=true",
        "allowWatchBookmarks=1",
        "sendInitialEvents=true",
        "timeoutSeconds=",
        "dryRun=All",
        "fieldValidation=Strict",
        "fieldManager=",
        "force=",
        "includeObject=Metadata",
        "gracePeriodSeconds=",
        "pretty",
        "&",
        "=",
        "+",
        "%",
    ];
    let law = |input: &[u8]| {
        let [path, query, _] = lines(input);
        format!("{} {}", path_law(&path), query_law(&query))
    };
    fuzz(&Target { name: "request", words: &words, structured: None, within: Duration::from_millis(500), law: &law });
}

/// Property: a valid path parses to the same result in its canonical form.
fn path_law(raw: &str) -> String {
    let encoded = |segment: &str| format!("/{}", utf8_percent_encode(segment, NON_ALPHANUMERIC));
    match request::path(raw) {
        Err(failure) => refused(&failure, &[400, 404]),
        Ok(Path::Document(segments)) => {
            let plain: String = segments.iter().map(|segment| encoded(segment)).collect();
            assert!(matches!(request::path(&plain), Ok(Path::Document(same)) if same == segments));
            "document".to_owned()
        }
        Ok(Path::Objects(target)) => {
            let resource = target.resource;
            let mut plain = match resource.group {
                "" => format!("/api/{}", resource.version),
                group => format!("/apis/{group}/{}", resource.version),
            };
            if !target.namespace.is_empty() {
                plain += &format!("/namespaces{}", encoded(&target.namespace));
            }
            plain += &format!("/{}", resource.plural);
            for part in [&target.name, &target.subresource].into_iter().filter(|part| !part.is_empty()) {
                plain += &encoded(part);
            }
            let of = |target: &RequestTarget| {
                (target.resource.kind, target.namespace.clone(), target.name.clone(), target.subresource.clone())
            };
            match request::path(&plain) {
                Ok(Path::Objects(same)) => assert_eq!(of(&same), of(&target), "{raw} {plain}"),
                other => panic!("{raw} {plain} {other:?}"),
            }
            assert!(![&target.namespace, &target.name].iter().any(|word| word.contains('/') || *word == ".."));
            format!("{} {} {}", resource.plural, target.namespace.is_empty(), target.subresource)
        }
    }
}

/// Property: a valid query parses to the same options after being encoded again.
fn query_law(raw: &str) -> String {
    let asked = match request::query(&Method::GET, raw) {
        Err(failure) => return refused(&failure, &[400, 422]),
        Ok(asked) => asked,
    };
    let written = written(&asked);
    let again = request::query(&Method::GET, &written).unwrap_or_else(|failure| panic!("{raw} {written} {failure:?}"));
    assert_eq!(format!("{again:?}"), format!("{asked:?}"), "{raw} {written}");
    let names: Vec<&str> = written.split('&').filter_map(|pair| pair.split('=').next()).collect();
    format!("ok {}", names.join(" "))
}

fn written(asked: &Asked) -> String {
    let mut query = Serializer::new(String::new());
    let mut put = |name: &str, value: Option<String>| {
        if let Some(value) = value {
            query.append_pair(name, &value);
        }
    };
    let text = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    let flag = |flag: bool| flag.then(|| "true".to_owned());
    put("labelSelector", text(&asked.labels));
    put("fieldSelector", text(&asked.fields));
    put("limit", Some(asked.limit).filter(|limit| *limit > 0).map(|limit| limit.to_string()));
    put("continue", text(&asked.token));
    put(
        "resourceVersion",
        match asked.revision {
            Revision::Newest => None,
            Revision::Any => Some("0".to_owned()),
            Revision::At(revision) => Some(revision.to_string()),
        },
    );
    put("resourceVersionMatch", asked.exact.map(|exact| if exact { "Exact" } else { "NotOlderThan" }.to_owned()));
    put("watch", flag(asked.watch));
    put("allowWatchBookmarks", flag(asked.bookmarks));
    put("sendInitialEvents", asked.initial_events.map(|is| is.to_string()));
    put("timeoutSeconds", asked.timeout_seconds.map(|seconds| seconds.to_string()));
    put("dryRun", asked.dry_run.then(|| "All".to_owned()));
    put(
        "fieldValidation",
        match asked.validation {
            FieldValidation::Strict => Some("Strict".to_owned()),
            FieldValidation::Ignore => Some("Ignore".to_owned()),
            FieldValidation::Warn => None,
        },
    );
    put("fieldManager", text(&asked.manager));
    put("force", flag(asked.force));
    put(
        "includeObject",
        match asked.include {
            Include::None => Some("None".to_owned()),
            Include::Object => Some("Object".to_owned()),
            Include::Metadata => None,
        },
    );
    put("gracePeriodSeconds", asked.grace_period_seconds.map(|seconds| seconds.to_string()));
    put("pretty", flag(asked.pretty));
    query.finish()
}

#[test]
fn accept_headers() {
    let words = [
        "application/json",
        "application/yaml",
        "*/*",
        "application/*",
        ";as=Table;v=v1;g=meta.k8s.io",
        ";q=0.5",
        ";q=0",
        ";q=1",
        ",",
        ";",
        "as=PartialObjectMetadataList",
        "application/vnd.kubernetes.protobuf",
        ";stream=watch",
        ";as=APIGroupDiscoveryList;v=v2;g=apidiscovery.k8s.io",
        "application/com.github.proto-openapi.spec.v2@v1.0+protobuf",
    ];
    let law = |input: &[u8]| {
        let [header, ..] = lines(input);
        let of = |endpoint| accept_law(&header, endpoint);
        [Endpoint::Objects, Endpoint::Watch, Endpoint::Discovery, Endpoint::OpenApiV2].map(of).join(" ")
    };
    fuzz(&Target { name: "accept", words: &words, structured: None, within: Duration::from_millis(500), law: &law });
}

/// Property: adding an unsupported media type or repeating the header does not change the result, and a format is only
/// chosen for a route that serves it.
fn accept_law(header: &str, endpoint: Endpoint) -> String {
    let found = wanted(header, endpoint);
    let clauses = header.split(',').count();
    if !header.is_empty() && clauses < 32 {
        for same in [format!("{header},text/html"), format!("text/html;q=0.9,{header}"), format!("{header},{header}")] {
            assert_eq!(wanted(&same, endpoint), found, "{same}");
        }
        if !header.to_ascii_lowercase().contains("json") && !header.contains('*') && found.is_err() {
            assert_eq!(wanted(&format!("{header},application/json"), endpoint), Ok(Wanted::Json), "{header}");
        }
    }
    match (&found, endpoint) {
        (Ok(Wanted::Yaml), Endpoint::Watch | Endpoint::OpenApiV2) => {
            panic!("{header}: chose YAML for a route that does not serve it")
        }
        (Ok(Wanted::OpenApiV2Protobuf), endpoint) => assert_eq!(endpoint, Endpoint::OpenApiV2),
        (Ok(Wanted::AggregatedDiscoveryV2), endpoint) => assert_eq!(endpoint, Endpoint::Discovery),
        _ => {}
    }
    found.map_or_else(|why| why.to_string(), |found| format!("{found:?}"))
}

#[test]
fn selectors() {
    let words = [
        "app",
        "web",
        "tier",
        "=",
        "==",
        "!=",
        " in (",
        " notin (",
        ")",
        ",",
        "!",
        ">",
        "<",
        "example.com/",
        "metadata.name",
        "metadata.namespace",
        "spec.type",
        "spec.clusterIP",
        "status.phase",
        "involvedObject.name",
        "reason",
        " ",
    ];
    let law = |input: &[u8]| {
        let [labels, fields, _] = lines(input);
        format!("{} {}", label_law(&labels), field_law(&fields))
    };
    fuzz(&Target { name: "selectors", words: &words, structured: None, within: Duration::from_millis(500), law: &law });
}

/// Returns all pairs of words in `text`, as keys and values that a selector parsed from it may or may not match.
fn pairs(text: &str) -> Vec<(String, String)> {
    let part = |char: char| !(char.is_alphanumeric() || "-_./".contains(char));
    let mut words: Vec<&str> = text.split(part).take(12).collect();
    words.extend(["", "5", "in"]);
    words.iter().flat_map(|key| words.iter().map(|value| ((*key).to_owned(), (*value).to_owned()))).collect()
}

fn label_law(text: &str) -> String {
    let parsed = match LabelSelector::parse(text) {
        Err(why) => return why,
        Ok(parsed) => parsed,
    };
    let printed = parsed.to_string();
    assert_eq!(LabelSelector::parse(&printed), Ok(parsed.clone()), "{text:?} {printed:?}");
    let all = pairs(text);
    let mut sets: Vec<BTreeMap<String, String>> = all.iter().map(|pair| [pair.clone()].into()).collect();
    sets.extend([BTreeMap::new(), all.into_iter().collect()]);
    let mut found = [false; 2];
    for set in sets {
        let matches = parsed.matches(&set);
        assert_eq!(matches, matched(&printed, &set), "{printed:?} {set:?}");
        found[usize::from(matches)] = true;
    }
    format!("{found:?} {}", printed.chars().filter(|char| " in(!=<>".contains(*char)).collect::<String>())
}

/// A reference implementation of label selector matching, following apimachinery's documentation. `selector` must be in
/// canonical form.
fn matched(selector: &str, labels: &BTreeMap<String, String>) -> bool {
    let (mut depth, mut terms) = (0, vec![String::new()]);
    for char in selector.chars() {
        depth += i32::from(char == '(') - i32::from(char == ')');
        match char {
            ',' if depth == 0 => terms.push(String::new()),
            other => terms.last_mut().unwrap().push(other),
        }
    }
    let listed = |list: &str, value: &String| list.trim_end_matches(')').split(',').any(|one| one == value);
    let number = |text: &str| text.parse::<i64>().ok();
    terms.iter().filter(|term| !term.is_empty()).all(|term| {
        if let Some((key, list)) = term.split_once(" notin (") {
            labels.get(key).is_none_or(|value| !listed(list, value))
        } else if let Some((key, list)) = term.split_once(" in (") {
            labels.get(key).is_some_and(|value| listed(list, value))
        } else if let Some((key, value)) = term.split_once("!=") {
            labels.get(key).is_none_or(|is| is != value)
        } else if let Some((key, value)) = term.split_once('=') {
            labels.get(key).is_some_and(|is| is == value)
        } else if let Some((key, than)) = term.split_once('>') {
            labels.get(key).and_then(|value| number(value)).zip(number(than)).is_some_and(|(is, than)| is > than)
        } else if let Some((key, than)) = term.split_once('<') {
            labels.get(key).and_then(|value| number(value)).zip(number(than)).is_some_and(|(is, than)| is < than)
        } else if let Some(key) = term.strip_prefix('!') {
            !labels.contains_key(key)
        } else {
            labels.contains_key(term)
        }
    })
}

fn field_law(text: &str) -> String {
    let mut said = Vec::new();
    for kind in Kind::ALL {
        match FieldSelector::parse(kind, text) {
            Err(why) => said.push(why),
            Ok(parsed) => {
                let printed = parsed.to_string();
                assert_eq!(FieldSelector::parse(kind, &printed), Ok(parsed.clone()), "{text:?} {printed:?}");
                let service = |(name, namespace): (String, String)| -> Object {
                    let spec =
                        ServiceSpec { cluster_ip: name.clone(), r#type: namespace.clone(), ..ServiceSpec::default() };
                    let metadata = ObjectMeta { name, namespace, ..ObjectMeta::default() };
                    Service { metadata: Some(metadata), spec: Some(spec), ..Service::default() }.into()
                };
                let some = pairs(text).into_iter().take(40).filter(|pair| parsed.matches(&service(pair.clone())));
                said.push(format!("{} {} {}", kind.title(), printed.is_empty(), some.count() > 0));
            }
        }
    }
    for view in [View::Slices, View::Addresses] {
        match Selected::parse(view, "shop", ("", text)) {
            Err(Unlisted::BadRequest(why)) => assert!(!why.is_empty()),
            Err(other) => panic!("{other:?}"),
            Ok(selected) => drop(selected.matches(&json!({"metadata": {"name": "web"}}))),
        }
    }
    said.dedup();
    said.join(" ")
}

#[test]
fn continue_tokens() {
    let snapshot = changed();
    let words = ["0:4:", "1:5:", "shop/", "web", ":", "/", "-1", "4", "default/", "18446744073709551615"];
    let law = |input: &[u8]| page_law(&snapshot, input);
    fuzz(&Target { name: "continue", words: &words, structured: None, within: Duration::from_secs(1), law: &law });
}

/// Returns a cluster whose history includes created and deleted Services.
fn changed() -> Snapshot {
    let mut snapshot = world::founded();
    let service = |namespace: &str, name: &str| {
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name, "namespace": namespace, "labels": {"app": name}},
            "spec": {"ports": [{"port": 80}], "selector": {"app": name}}})
    };
    for name in ["a", "b", "c", "web", "zz"] {
        for namespace in ["default", "shop"] {
            world::create(&mut snapshot, service(namespace, name));
        }
    }
    for name in ["b", "zz"] {
        let delete = Delete { key: Some(Key::new(Kind::Service, "shop", name).to_wire()), ..Delete::default() };
        world::run(&mut snapshot, command::Kind::Delete(delete));
    }
    world::create(&mut snapshot, service("shop", "new"));
    snapshot
}

/// Property: any token yields either a page or an error. Together, its pages equal the remainder of the full list at
/// their revision.
fn page_law(snapshot: &Snapshot, input: &[u8]) -> String {
    let [token, limit, selector] = lines(input);
    let limit = limit.trim().parse().unwrap_or(3);
    let Ok(selection) = Selection::parse(Kind::Service, "", (selector.as_str(), "")) else {
        return "no selector".to_owned();
    };
    let bases = std::slice::from_ref(&selection);
    let first = match list::page(snapshot, bases, &Page { limit, token: token.clone(), at: None }) {
        Err(Unlisted::BadRequest(why)) => return why,
        Err(Unlisted::Compacted { .. }) => {
            let on = list::inconsistent(&token).unwrap();
            assert!(list::page(snapshot, bases, &Page { limit, token: on, at: None }).is_ok());
            return "compacted".to_owned();
        }
        Err(Unlisted::Future { asked, current }) => {
            assert!(asked > current);
            return "future".to_owned();
        }
        Ok(listed) => listed,
    };
    let revision = first.revision;
    let whole = list::page(snapshot, bases, &Page { at: Some(revision), ..Page::default() }).unwrap().items;
    let (mut items, mut next, mut pages) = (first.items, first.token, 1);
    while !next.is_empty() {
        assert!(limit > 0);
        let page = list::page(snapshot, bases, &Page { limit, token: next, at: None }).unwrap();
        assert!(page.revision == revision && page.items.len() <= limit as usize && !page.items.is_empty());
        items.extend(page.items);
        (next, pages) = (page.token, pages + 1);
    }
    let keys = |items: &[ObjectRef]| items.iter().map(|object| object.key()).collect::<Vec<_>>();
    let (items, whole) = (keys(&items), keys(&whole));
    assert!(items.is_sorted_by(|one, other| one < other));
    assert!(whole.ends_with(&items), "{items:?} of {whole:?}");
    if token.is_empty() {
        assert_eq!(items, whole);
    }
    let bits = [pages > 1, items.is_empty(), revision < snapshot.state.revision()];
    format!("page {}", bits.map(|bit| if bit { "yes" } else { "no" }).join(" "))
}
