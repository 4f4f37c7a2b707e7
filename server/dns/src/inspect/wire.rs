//! Encodes requests as names, and reports as TXT records. The first string of a record says what it describes.

use super::{Report, Request, UpstreamInfo};
use hickory_proto::rr::rdata::TXT;
use hickory_proto::rr::{Name, RData, Record};

const ROOT_LABEL: &str = "fairlead-dns-check";
/// Maximum length of a string in a TXT record, in bytes.
const MAX_TEXT: usize = 255;

pub(super) fn request_name(request: &Request) -> Option<Name> {
    let (namespace, verb) = match request {
        Request::List => (None, "list"),
        Request::Test => (None, "test"),
        Request::Hidden(namespace) => (Some(namespace.as_str()), "hidden"),
        Request::HiddenSample(namespace) => (Some(namespace.as_str()), "sample"),
    };
    // No cache on the way can have this name.
    let random = format!("{:016x}", rand::random::<u64>());
    let labels = [Some(random.as_str()), namespace, Some(verb), Some(ROOT_LABEL)];
    Name::from_labels(labels.into_iter().flatten().map(str::as_bytes)).ok()
}

/// Returns the request that `name` stands for.
pub(crate) fn parse_request(name: &Name) -> Option<Request> {
    let mut labels = name.iter().rev();
    labels.next().filter(|label| label.eq_ignore_ascii_case(ROOT_LABEL.as_bytes()))?;
    let labels: Vec<String> = labels.map(|label| String::from_utf8_lossy(label).to_ascii_lowercase()).collect();
    match labels.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["list", _] => Some(Request::List),
        ["test", _] => Some(Request::Test),
        ["hidden", namespace, _] => Some(Request::Hidden(namespace.to_owned())),
        ["sample", namespace, _] => Some(Request::HiddenSample(namespace.to_owned())),
        _ => None,
    }
}

pub(crate) fn encode(name: &Name, report: &Report) -> Vec<Record> {
    let mut lines = vec![vec!["fairlead".to_owned(), report.left_out.to_string()]];
    for (position, upstream) in report.upstreams.iter().enumerate() {
        let flags = [("tls", upstream.uses_tls), ("on-link", upstream.is_on_link), ("implied", upstream.is_implied)];
        let flags: Vec<&str> = flags.into_iter().filter_map(|(flag, is_set)| is_set.then_some(flag)).collect();
        let (zone, address) = (upstream.zone.clone().unwrap_or_default(), upstream.address.to_string());
        let test = upstream.test.clone().map(|result| result.err().unwrap_or_default());
        lines.push(
            ["upstream".to_owned(), position.to_string(), zone, address, flags.join(",")]
                .into_iter()
                .chain(test)
                .collect(),
        );
    }
    for (name, addresses) in &report.hidden {
        lines.push(
            ["hidden".to_owned(), name.clone()].into_iter().chain(addresses.iter().map(ToString::to_string)).collect(),
        );
    }
    lines.extend(report.sample_service.clone().map(|name| vec!["service".to_owned(), name]));
    let shorten = |text: String| text.as_bytes()[..text.floor_char_boundary(MAX_TEXT)].to_vec();
    let record = |line: Vec<String>| {
        // Only a line of more than 64 KiB fails, which no response could carry.
        let text = TXT::try_new(line.into_iter().map(shorten)).ok()?;
        Some(Record::from_rdata(name.clone(), 0, RData::TXT(text)))
    };
    lines.into_iter().filter_map(record).collect()
}

/// Returns `None` unless the records are a report. Records that are not understood are skipped.
pub(super) fn decode(records: &[Record]) -> Option<Report> {
    let (mut left_out, mut upstreams, mut hidden) = (None, Vec::new(), Vec::new());
    let mut sample_service = None;
    for record in records {
        let RData::TXT(text) = &record.data else { continue };
        let words: Vec<&str> = text.txt_data.iter().map(|word| str::from_utf8(word).unwrap_or_default()).collect();
        match words[..] {
            ["fairlead", count, ..] => left_out = count.parse().ok(),
            ["upstream", position, zone, address, flags, ref test @ ..] => {
                let (Ok(position), Ok(address)) = (position.parse::<usize>(), address.parse()) else { continue };
                let has = |flag: &str| flags.split(',').any(|word| word == flag);
                let upstream = UpstreamInfo {
                    zone: Some(zone.to_owned()).filter(|zone| !zone.is_empty()),
                    address,
                    uses_tls: has("tls"),
                    is_on_link: has("on-link"),
                    is_implied: has("implied"),
                    test: test.first().map(|error| if error.is_empty() { Ok(()) } else { Err((*error).to_owned()) }),
                };
                upstreams.push((position, upstream));
            }
            ["hidden", name, ref addresses @ ..] => {
                hidden.push((name.to_owned(), addresses.iter().filter_map(|address| address.parse().ok()).collect()));
            }
            ["service", name, ..] => sample_service = Some(name.to_owned()),
            _ => {}
        }
    }
    upstreams.sort_by_key(|(position, _)| *position);
    Some(Report {
        upstreams: upstreams.into_iter().map(|(_, upstream)| upstream).collect(),
        hidden,
        left_out: left_out?,
        sample_service,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn requests_and_reports_survive_encoding() {
        for request in [Request::List, Request::Test, Request::Hidden("a".into()), Request::HiddenSample("b".into())] {
            assert_eq!(parse_request(&request_name(&request).unwrap()), Some(request));
        }
        let plain = UpstreamInfo::local("192.0.2.1:53".parse().unwrap());
        let tested =
            |test| UpstreamInfo { zone: Some("corp".into()), uses_tls: true, test: Some(test), ..plain.clone() };
        let upstreams = vec![tested(Ok(())), plain.clone(), tested(Err("refused".into()))];
        let hidden = vec![("db".into(), vec![plain.address.ip()])];
        let report = Report { upstreams, hidden, left_out: 3, sample_service: Some("web".into()) };
        let mut records = encode(&Name::root(), &report);
        records.reverse();
        assert_eq!(decode(&records), Some(report));
    }

    proptest! {
        #[test]
        fn other_text_is_no_report(words in prop::collection::vec("upstream|hidden|[0-9]|192.0.2.1:53|.{0,9}", 0..8)) {
            prop_assume!(words.first().is_none_or(|word| word != "fairlead"));
            let text = TXT::try_new(words.into_iter().map(String::into_bytes)).unwrap();
            prop_assert_eq!(decode(&[Record::from_rdata(Name::root(), 0, RData::TXT(text))]), None);
        }
    }
}
