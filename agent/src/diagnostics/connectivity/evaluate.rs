//! Compares the observed result of each connectivity attempt with the expected one. Does no I/O.

use crate::diagnostics::connectivity::dns::{Record, Reply};
use crate::diagnostics::connectivity::plan::{Attempt, Expectation, Observation, Outcome, Responder, Task};
use crate::plan::service::Protocol;
use crate::plan::trace::{TraceOutcome, TraceOutcomes};
use fairlead_proto::v1::ReachResult;
use std::collections::BTreeSet;
use std::net::SocketAddr;

/// Maximum number of endpoints or DNS records listed in a message.
const MAX_LISTED: usize = 4;

enum Verdict {
    Ok(String),
    Failed(String),
    Skipped(String),
}

/// Evaluates an observation against the attempt's expectation, and returns the verdict with a message.
#[must_use]
pub fn evaluate(attempt: &Attempt, observation: &Observation, took_us: u64) -> ReachResult {
    let verdict = match (&attempt.task, observation) {
        (Task::Skip(reason), _) => Verdict::Skipped((*reason).to_owned()),
        (_, Observation::Nothing) => {
            Verdict::Failed("not completed before the test's deadline: the node may be overloaded".to_owned())
        }
        (Task::Dial { protocol, .. }, Observation::Dialled(outcome, responder)) => {
            evaluate_dial(*protocol, &attempt.expect, outcome, *responder)
        }
        (_, Observation::Stayed(connections)) => evaluate_affinity(connections),
        (Task::Follow { itself: sender, .. }, Observation::Followed(ends)) => evaluate_hairpin(*sender, ends),
        (_, Observation::Told(dns_result)) => evaluate_dns(dns_result, &attempt.expect),
        _ => Verdict::Failed("not attempted".to_owned()),
    };
    let (verdict, text) = match verdict {
        Verdict::Ok(text) => ("ok", text),
        Verdict::Failed(text) => ("failed", text),
        Verdict::Skipped(text) => ("skipped", text),
    };
    ReachResult {
        service: attempt.service.clone(),
        kind: attempt.kind.to_owned(),
        target: attempt.target.clone(),
        verdict: verdict.to_owned(),
        text,
        took_us,
    }
}

pub(super) fn format_endpoints(endpoints: &BTreeSet<SocketAddr>) -> String {
    let listed: Vec<String> = endpoints.iter().take(MAX_LISTED).map(ToString::to_string).collect();
    let omitted = endpoints.len().saturating_sub(MAX_LISTED);
    format!("{}{}", listed.join(", "), if omitted > 0 { format!(" and {omitted} more") } else { String::new() })
}

fn evaluate_dial(protocol: Protocol, expect: &Expectation, outcome: &Outcome, responder: Responder) -> Verdict {
    use Verdict::{Failed, Ok as Passed};
    match (expect, outcome) {
        (_, Outcome::Failed(reason)) => Failed(reason.clone()),
        (Expectation::Refused, Outcome::Refused | Outcome::Stopped) => {
            Passed("refused, as expected without endpoints".to_owned())
        }
        (Expectation::Lost, Outcome::Silent | Outcome::Stopped) => {
            Passed("dropped, as the traffic policy requires".to_owned())
        }
        (Expectation::Answered, Outcome::Answered) => Passed("answered".to_owned()),
        // A UDP server does not have to respond.
        (Expectation::Answered, Outcome::Silent) if protocol == Protocol::Udp => {
            Verdict::Skipped("no response; this node cannot see which endpoint received the datagram".to_owned())
        }
        (Expectation::Reaches(endpoints), _) => evaluate_endpoint(protocol, endpoints, outcome, responder),
        (Expectation::Refused, _) => Failed(format!(
            "{}; expected a refusal, because the Service has no endpoints",
            describe_outcome(outcome, responder)
        )),
        (Expectation::Lost, _) => {
            Failed(format!("{}; expected a drop, because of the traffic policy", describe_outcome(outcome, responder)))
        }
        _ => Failed(describe_outcome(outcome, responder)),
    }
}

fn describe_outcome(outcome: &Outcome, responder: Responder) -> String {
    let description = match outcome {
        Outcome::Answered => "answered",
        Outcome::Refused => "refused",
        Outcome::Stopped => "blocked by a rule on this host",
        Outcome::Silent => "no response",
        Outcome::Failed(reason) => reason.as_str(),
    };
    match responder {
        Responder::Endpoint(endpoint) => format!("{description} ({endpoint})"),
        _ => description.to_owned(),
    }
}

fn evaluate_endpoint(
    protocol: Protocol,
    endpoints: &BTreeSet<SocketAddr>,
    outcome: &Outcome,
    responder: Responder,
) -> Verdict {
    use Verdict::{Failed, Ok as Passed};
    if let Responder::Endpoint(endpoint) = responder
        && !endpoints.contains(&endpoint)
    {
        return Failed(format!("forwarded to {endpoint}; expected {}", format_endpoints(endpoints)));
    }
    match (outcome, responder) {
        (Outcome::Answered, Responder::Endpoint(endpoint)) => Passed(format!("answered by {endpoint}")),
        (Outcome::Answered, Responder::Unknown) => Passed("answered".to_owned()),
        (Outcome::Answered, Responder::Nobody) => {
            Failed(format!("answered, but no rule translated the address; expected {}", format_endpoints(endpoints)))
        }
        (Outcome::Refused, Responder::Endpoint(endpoint)) => {
            Failed(format!("refused by {endpoint}: nothing is listening there"))
        }
        // Linux deletes the conntrack entry of a TCP flow whose first reply is a reset, so the endpoint is unknown.
        (Outcome::Refused, _) => Failed(format!(
            "refused: nothing is listening at {}{}, or a rule rejects the connection (run fairlead trace)",
            if endpoints.len() > 1 { "one of " } else { "" },
            format_endpoints(endpoints)
        )),
        (Outcome::Stopped, _) => Failed(format!(
            "{}; expected to reach {}",
            describe_outcome(outcome, responder),
            format_endpoints(endpoints)
        )),
        (Outcome::Silent, Responder::Endpoint(endpoint)) if protocol == Protocol::Udp => {
            Passed(format!("sent to {endpoint}, which did not respond"))
        }
        (Outcome::Silent, Responder::Endpoint(endpoint)) => Failed(format!("no response from {endpoint}")),
        (Outcome::Silent, Responder::Unknown) if protocol == Protocol::Udp => {
            Verdict::Skipped("no response, and the conntrack table cannot be read".to_owned())
        }
        (Outcome::Silent, _) => Failed(format!("no response; expected to reach {}", format_endpoints(endpoints))),
        (Outcome::Failed(reason), _) => Failed(reason.clone()),
    }
}

fn evaluate_affinity(connections: &[(Outcome, Responder)]) -> Verdict {
    let mut endpoints = BTreeSet::new();
    for (outcome, responder) in connections {
        match responder {
            Responder::Endpoint(endpoint) => drop(endpoints.insert(*endpoint)),
            Responder::Unknown => return Verdict::Skipped("the conntrack table cannot be read".to_owned()),
            Responder::Nobody if *outcome == Outcome::Answered => {
                return Verdict::Failed("answered, but no rule translated the address".to_owned());
            }
            Responder::Nobody => return Verdict::Failed(describe_outcome(outcome, *responder)),
        }
    }
    match endpoints.len() {
        1 => Verdict::Ok(format!("all {} connections reached {}", connections.len(), format_endpoints(&endpoints))),
        _ => Verdict::Failed(format!(
            "{} connections reached different endpoints: {}",
            connections.len(),
            format_endpoints(&endpoints)
        )),
    }
}

fn evaluate_hairpin(sender: SocketAddr, ends: &TraceOutcomes) -> Verdict {
    let reaches_sender =
        |end: &&TraceOutcome| matches!(end, TraceOutcome::Reaches { destination, .. } if *destination == sender);
    let is_unmasqueraded = |end: &TraceOutcome| matches!(end, TraceOutcome::Reaches { masqueraded: false, .. });
    let hairpins: Vec<&TraceOutcome> = ends.keys().filter(reaches_sender).collect();
    if ends.keys().any(|end| *end == TraceOutcome::Unknown) {
        return Verdict::Skipped("the result depends on a rule that Fairlead does not manage".to_owned());
    }
    if hairpins.is_empty() {
        return Verdict::Failed("the kernel's rules never forward the packet back to its sender".to_owned());
    }
    match hairpins.into_iter().any(is_unmasqueraded) {
        true => Verdict::Failed("the kernel's rules do not masquerade the packet, so replies are lost".to_owned()),
        false => Verdict::Ok("masqueraded by the kernel's rules".to_owned()),
    }
}

fn evaluate_dns(dns_result: &Result<Reply, String>, expect: &Expectation) -> Verdict {
    let (reply, (required, allowed)) = match (dns_result, expect) {
        (Ok(reply), Expectation::Records(required, allowed)) => (reply, (required, allowed)),
        (Ok(_), _) => return Verdict::Failed("unexpected DNS reply".to_owned()),
        (Err(reason), _) => return Verdict::Failed(reason.clone()),
    };
    let records: BTreeSet<Record> = reply.records.iter().cloned().collect();
    let format_records = |records: &BTreeSet<Record>| -> String {
        let names: Vec<String> = records.iter().take(MAX_LISTED).map(format_record).collect();
        names.join(", ")
    };
    // A truncated reply has only some of the records.
    let has_required =
        if reply.truncated { !records.is_empty() || required.is_empty() } else { required.is_subset(&records) };
    if has_required && records.is_subset(allowed) {
        return Verdict::Ok(if records.is_empty() { reply.code_name() } else { format_records(&records) });
    }
    let actual = if records.is_empty() { reply.code_name() } else { format_records(&records) };
    Verdict::Failed(format!("got {actual}; expected {}", format_records(required)))
}

pub(super) fn format_record(record: &Record) -> String {
    match record {
        Record::Address(ip) => ip.to_string(),
        Record::Name(name) => name.clone(),
        Record::Service(port, target) => format!("{target}:{port}"),
        Record::Serial(serial) => format!("serial {serial}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnostics::connectivity::dns::Kind;
    use crate::plan::trace::Packet;

    #[test]
    fn evaluates_dial_by_outcome_and_responder() {
        let pod: SocketAddr = "10.244.1.2:8080".parse().unwrap();
        let unexpected = Responder::Endpoint("192.0.2.1:1".parse().unwrap());
        let (tcp, udp) = (Protocol::Tcp, Protocol::Udp);
        let reaches = || Expectation::Reaches(BTreeSet::from([pod]));
        for (protocol, expect, outcome, responder, verdict, expected_text) in [
            (tcp, reaches(), Outcome::Answered, Responder::Endpoint(pod), "ok", "answered by 10.244.1.2:8080"),
            (tcp, reaches(), Outcome::Answered, Responder::Unknown, "ok", "answered"),
            (
                tcp,
                reaches(),
                Outcome::Answered,
                unexpected,
                "failed",
                "forwarded to 192.0.2.1:1; expected 10.244.1.2:8080",
            ),
            (tcp, reaches(), Outcome::Answered, Responder::Nobody, "failed", "no rule translated"),
            (udp, reaches(), Outcome::Refused, Responder::Endpoint(pod), "failed", "nothing is listening there"),
            (
                tcp,
                reaches(),
                Outcome::Refused,
                Responder::Nobody,
                "failed",
                "nothing is listening at 10.244.1.2:8080, or a rule",
            ),
            (udp, reaches(), Outcome::Stopped, Responder::Nobody, "failed", "blocked by a rule"),
            (udp, Expectation::Refused, Outcome::Stopped, Responder::Nobody, "ok", "refused"),
            (udp, Expectation::Lost, Outcome::Stopped, Responder::Nobody, "ok", "dropped"),
            (tcp, reaches(), Outcome::Silent, Responder::Endpoint(pod), "failed", "no response from"),
            (tcp, reaches(), Outcome::Silent, Responder::Nobody, "failed", "no response; expected to reach"),
            (udp, reaches(), Outcome::Answered, Responder::Endpoint(pod), "ok", "answered by"),
            (udp, reaches(), Outcome::Silent, Responder::Endpoint(pod), "ok", "did not respond"),
            (udp, reaches(), Outcome::Silent, Responder::Nobody, "failed", "no response; expected to reach"),
            (udp, reaches(), Outcome::Silent, Responder::Unknown, "skipped", "cannot be read"),
            (tcp, Expectation::Refused, Outcome::Refused, Responder::Nobody, "ok", "refused"),
            (
                tcp,
                Expectation::Refused,
                Outcome::Answered,
                unexpected,
                "failed",
                "answered (192.0.2.1:1); expected a refusal",
            ),
            (
                tcp,
                Expectation::Refused,
                Outcome::Silent,
                Responder::Nobody,
                "failed",
                "no response; expected a refusal",
            ),
            (tcp, Expectation::Lost, Outcome::Silent, Responder::Nobody, "ok", "dropped"),
            (tcp, Expectation::Lost, Outcome::Refused, Responder::Nobody, "failed", "policy"),
            (tcp, Expectation::Answered, Outcome::Answered, Responder::Nobody, "ok", "answered"),
            (tcp, Expectation::Answered, Outcome::Refused, Responder::Nobody, "failed", "refused"),
            (udp, Expectation::Answered, Outcome::Silent, Responder::Nobody, "skipped", "cannot see"),
            (tcp, reaches(), Outcome::Failed("no route".into()), Responder::Nobody, "failed", "no route"),
        ] {
            let task = Task::Dial { protocol, to: "10.96.0.10:80".parse().unwrap() };
            let attempt = Attempt { service: "a/b".into(), kind: "ClusterIP", target: String::new(), task, expect };
            let result = evaluate(&attempt, &Observation::Dialled(outcome, responder), 7);
            assert!(
                result.verdict == verdict && result.text.contains(expected_text),
                "{verdict} {expected_text}: {result:?}"
            );
        }
    }

    #[test]
    fn evaluates_affinity_hairpin_and_dns() {
        let (first, second): (SocketAddr, SocketAddr) =
            ("10.244.1.2:1".parse().unwrap(), "10.244.1.3:1".parse().unwrap());
        let attempt = |task: Task, expect: Expectation| Attempt {
            service: String::new(),
            kind: "",
            target: String::new(),
            task,
            expect,
        };
        let affinity = attempt(Task::Stay { protocol: Protocol::Tcp, to: first }, Expectation::Same);
        let affinity_verdict = |ends: &[Responder]| {
            let connections = ends.iter().map(|responder| (Outcome::Answered, *responder)).collect();
            evaluate(&affinity, &Observation::Stayed(connections), 0).verdict
        };
        assert_eq!(affinity_verdict(&[Responder::Endpoint(first), Responder::Endpoint(first)]), "ok");
        assert_eq!(affinity_verdict(&[Responder::Endpoint(first), Responder::Endpoint(second)]), "failed");
        assert_eq!(affinity_verdict(&[Responder::Endpoint(first), Responder::Unknown]), "skipped");
        assert_eq!(affinity_verdict(&[Responder::Endpoint(first), Responder::Nobody]), "failed");
        let packet = Packet { source: first.ip(), destination: second, protocol: Protocol::Tcp, remembered: None };
        let hairpin = attempt(Task::Follow { packet, itself: first }, Expectation::Masqueraded);
        let hairpin_verdict = |ends: &[TraceOutcome]| {
            let ends = ends.iter().map(|end| (end.clone(), 0.5)).collect();
            evaluate(&hairpin, &Observation::Followed(ends), 0).verdict
        };
        let reaches = |destination, masqueraded| TraceOutcome::Reaches { destination, masqueraded };
        assert_eq!(hairpin_verdict(&[reaches(first, true), reaches(second, false)]), "ok");
        assert_eq!(hairpin_verdict(&[reaches(first, false), reaches(second, false)]), "failed");
        assert_eq!(hairpin_verdict(&[reaches(second, false)]), "failed");
        assert_eq!(hairpin_verdict(&[reaches(first, true), TraceOutcome::Unknown]), "skipped");
        let address = |ip: &str| Record::Address(ip.parse().unwrap());
        let expect = Expectation::Records(
            BTreeSet::from([address("10.0.0.1")]),
            BTreeSet::from([address("10.0.0.1"), address("10.0.0.2")]),
        );
        let dns_query = attempt(Task::Ask { server: String::new(), name: String::new(), kind: Kind::A }, expect);
        let dns_verdict = |code: u8, truncated: bool, records: &[&str]| {
            let records = records.iter().map(|ip| address(ip)).collect();
            let result = evaluate(&dns_query, &Observation::Told(Ok(Reply { code, truncated, records })), 0);
            (result.verdict, result.text)
        };
        assert_eq!(dns_verdict(0, false, &["10.0.0.1"]).0, "ok");
        assert_eq!(dns_verdict(0, false, &["10.0.0.1", "10.0.0.2"]).0, "ok");
        assert_eq!(dns_verdict(0, false, &["10.0.0.2"]).0, "failed");
        assert_eq!(dns_verdict(0, true, &["10.0.0.2"]).0, "ok");
        assert_eq!(dns_verdict(3, false, &[]), ("failed".into(), "got NXDOMAIN; expected 10.0.0.1".into()));
        assert_eq!(evaluate(&dns_query, &Observation::Told(Err("no answer".into())), 0).text, "no answer");
        assert_eq!(evaluate(&dns_query, &Observation::Nothing, 0).verdict, "failed");
        assert_eq!(dns_verdict(5, false, &[]).1, "got REFUSED; expected 10.0.0.1");
    }
}
