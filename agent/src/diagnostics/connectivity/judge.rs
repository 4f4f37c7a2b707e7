//! Compares the observed result of each connectivity attempt with the expected one. Does no I/O.

use crate::diagnostics::connectivity::dns::{Record, Reply};
use crate::diagnostics::connectivity::plan::{Attempt, By, Expect, Outcome, Seen, Task};
use crate::plan::service::Protocol;
use crate::plan::trace::{End, Ends};
use fairlead_proto::v1::ReachResult;
use std::collections::BTreeSet;
use std::net::SocketAddr;

/// Maximum number of endpoints or DNS records listed in a message.
const NAMED: usize = 4;

enum Verdict {
    Ok(String),
    Failed(String),
    Skipped(String),
}

/// Evaluates an observation against the attempt's expectation, and returns the verdict with a message.
#[must_use]
pub fn judge(attempt: &Attempt, seen: &Seen, took_us: u64) -> ReachResult {
    let verdict = match (&attempt.task, seen) {
        (Task::Skip(why), _) => Verdict::Skipped((*why).to_owned()),
        (_, Seen::Nothing) => {
            Verdict::Failed("not completed before the test's deadline: the node may be overloaded".to_owned())
        }
        (Task::Dial { protocol, .. }, Seen::Dialled(outcome, by)) => {
            dialled(*protocol, &attempt.expect, (outcome, *by))
        }
        (_, Seen::Stayed(all)) => stayed(all),
        (Task::Follow { itself, .. }, Seen::Followed(ends)) => followed(*itself, ends),
        (_, Seen::Told(told)) => answered(told, &attempt.expect),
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

pub(super) fn list(endpoints: &BTreeSet<SocketAddr>) -> String {
    let named: Vec<String> = endpoints.iter().take(NAMED).map(ToString::to_string).collect();
    let more = endpoints.len().saturating_sub(NAMED);
    format!("{}{}", named.join(", "), if more > 0 { format!(" and {more} more") } else { String::new() })
}

fn dialled(protocol: Protocol, expect: &Expect, (outcome, by): (&Outcome, By)) -> Verdict {
    use Verdict::{Failed, Ok as Fine};
    match (expect, outcome) {
        (_, Outcome::Failed(why)) => Failed(why.clone()),
        (Expect::Refused, Outcome::Refused | Outcome::Stopped) => {
            Fine("refused, as expected without endpoints".to_owned())
        }
        (Expect::Lost, Outcome::Silent | Outcome::Stopped) => {
            Fine("dropped, as the traffic policy requires".to_owned())
        }
        (Expect::Answered, Outcome::Answered) => Fine("answered".to_owned()),
        // A UDP server does not have to respond.
        (Expect::Answered, Outcome::Silent) if protocol == Protocol::Udp => {
            Verdict::Skipped("no response; this node cannot see which endpoint received the datagram".to_owned())
        }
        (Expect::Reaches(endpoints), _) => reached(protocol, endpoints, (outcome, by)),
        (Expect::Refused, _) => {
            Failed(format!("{}; expected a refusal, because the Service has no endpoints", happened(outcome, by)))
        }
        (Expect::Lost, _) => {
            Failed(format!("{}; expected a drop, because of the traffic policy", happened(outcome, by)))
        }
        _ => Failed(happened(outcome, by)),
    }
}

fn happened(outcome: &Outcome, by: By) -> String {
    let what = match outcome {
        Outcome::Answered => "answered",
        Outcome::Refused => "refused",
        Outcome::Stopped => "blocked by a rule on this host",
        Outcome::Silent => "no response",
        Outcome::Failed(why) => why.as_str(),
    };
    match by {
        By::Endpoint(endpoint) => format!("{what} ({endpoint})"),
        _ => what.to_owned(),
    }
}

fn reached(protocol: Protocol, endpoints: &BTreeSet<SocketAddr>, (outcome, by): (&Outcome, By)) -> Verdict {
    use Verdict::{Failed, Ok as Fine};
    if let By::Endpoint(endpoint) = by
        && !endpoints.contains(&endpoint)
    {
        return Failed(format!("forwarded to {endpoint}; expected {}", list(endpoints)));
    }
    match (outcome, by) {
        (Outcome::Answered, By::Endpoint(endpoint)) => Fine(format!("answered by {endpoint}")),
        (Outcome::Answered, By::Unknown) => Fine("answered".to_owned()),
        (Outcome::Answered, By::Nobody) => {
            Failed(format!("answered, but no rule translated the address; expected {}", list(endpoints)))
        }
        (Outcome::Refused, By::Endpoint(endpoint)) => {
            Failed(format!("refused by {endpoint}: nothing is listening there"))
        }
        // Linux deletes the conntrack entry of a TCP flow whose first reply is a reset, so the endpoint is unknown.
        (Outcome::Refused, _) => Failed(format!(
            "refused: nothing is listening at {}{}, or a rule rejects the connection (run fairlead trace)",
            if endpoints.len() > 1 { "one of " } else { "" },
            list(endpoints)
        )),
        (Outcome::Stopped, _) => Failed(format!("{}; expected to reach {}", happened(outcome, by), list(endpoints))),
        (Outcome::Silent, By::Endpoint(endpoint)) if protocol == Protocol::Udp => {
            Fine(format!("sent to {endpoint}, which did not respond"))
        }
        (Outcome::Silent, By::Endpoint(endpoint)) => Failed(format!("no response from {endpoint}")),
        (Outcome::Silent, By::Unknown) if protocol == Protocol::Udp => {
            Verdict::Skipped("no response, and the conntrack table cannot be read".to_owned())
        }
        (Outcome::Silent, _) => Failed(format!("no response; expected to reach {}", list(endpoints))),
        (Outcome::Failed(why), _) => Failed(why.clone()),
    }
}

fn stayed(all: &[(Outcome, By)]) -> Verdict {
    let mut endpoints = BTreeSet::new();
    for (outcome, by) in all {
        match by {
            By::Endpoint(endpoint) => drop(endpoints.insert(*endpoint)),
            By::Unknown => return Verdict::Skipped("the conntrack table cannot be read".to_owned()),
            By::Nobody if *outcome == Outcome::Answered => {
                return Verdict::Failed("answered, but no rule translated the address".to_owned());
            }
            By::Nobody => return Verdict::Failed(happened(outcome, *by)),
        }
    }
    match endpoints.len() {
        1 => Verdict::Ok(format!("all {} connections reached {}", all.len(), list(&endpoints))),
        _ => Verdict::Failed(format!("{} connections reached different endpoints: {}", all.len(), list(&endpoints))),
    }
}

fn followed(itself: SocketAddr, ends: &Ends) -> Verdict {
    let back = |end: &&End| matches!(end, End::Reaches { destination, .. } if *destination == itself);
    let bare = |end: &End| matches!(end, End::Reaches { masqueraded: false, .. });
    let own: Vec<&End> = ends.keys().filter(back).collect();
    if ends.keys().any(|end| *end == End::Unknown) {
        return Verdict::Skipped("the result depends on a rule that Fairlead does not manage".to_owned());
    }
    if own.is_empty() {
        return Verdict::Failed("the kernel's rules never forward the packet back to its sender".to_owned());
    }
    match own.into_iter().any(bare) {
        true => Verdict::Failed("the kernel's rules do not masquerade the packet, so replies are lost".to_owned()),
        false => Verdict::Ok("masqueraded by the kernel's rules".to_owned()),
    }
}

fn answered(told: &Result<Reply, String>, expect: &Expect) -> Verdict {
    let (reply, (least, most)) = match (told, expect) {
        (Ok(reply), Expect::Records(least, most)) => (reply, (least, most)),
        (Ok(_), _) => return Verdict::Failed("unexpected DNS reply".to_owned()),
        (Err(why), _) => return Verdict::Failed(why.clone()),
    };
    let records: BTreeSet<Record> = reply.records.iter().cloned().collect();
    let written = |records: &BTreeSet<Record>| -> String {
        let names: Vec<String> = records.iter().take(NAMED).map(written).collect();
        names.join(", ")
    };
    // A truncated reply has only some of the records.
    let enough = if reply.truncated { !records.is_empty() || least.is_empty() } else { least.is_subset(&records) };
    if enough && records.is_subset(most) {
        return Verdict::Ok(if records.is_empty() { reply.code_name() } else { written(&records) });
    }
    let said = if records.is_empty() { reply.code_name() } else { written(&records) };
    Verdict::Failed(format!("got {said}; expected {}", written(least)))
}

pub(super) fn written(record: &Record) -> String {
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
        let stranger = By::Endpoint("192.0.2.1:1".parse().unwrap());
        let (tcp, udp) = (Protocol::Tcp, Protocol::Udp);
        let reaches = || Expect::Reaches(BTreeSet::from([pod]));
        for (protocol, expect, outcome, by, verdict, says) in [
            (tcp, reaches(), Outcome::Answered, By::Endpoint(pod), "ok", "answered by 10.244.1.2:8080"),
            (tcp, reaches(), Outcome::Answered, By::Unknown, "ok", "answered"),
            (
                tcp,
                reaches(),
                Outcome::Answered,
                stranger,
                "failed",
                "forwarded to 192.0.2.1:1; expected 10.244.1.2:8080",
            ),
            (tcp, reaches(), Outcome::Answered, By::Nobody, "failed", "no rule translated"),
            (udp, reaches(), Outcome::Refused, By::Endpoint(pod), "failed", "nothing is listening there"),
            (
                tcp,
                reaches(),
                Outcome::Refused,
                By::Nobody,
                "failed",
                "nothing is listening at 10.244.1.2:8080, or a rule",
            ),
            (udp, reaches(), Outcome::Stopped, By::Nobody, "failed", "blocked by a rule"),
            (udp, Expect::Refused, Outcome::Stopped, By::Nobody, "ok", "refused"),
            (udp, Expect::Lost, Outcome::Stopped, By::Nobody, "ok", "dropped"),
            (tcp, reaches(), Outcome::Silent, By::Endpoint(pod), "failed", "no response from"),
            (tcp, reaches(), Outcome::Silent, By::Nobody, "failed", "no response; expected to reach"),
            (udp, reaches(), Outcome::Answered, By::Endpoint(pod), "ok", "answered by"),
            (udp, reaches(), Outcome::Silent, By::Endpoint(pod), "ok", "did not respond"),
            (udp, reaches(), Outcome::Silent, By::Nobody, "failed", "no response; expected to reach"),
            (udp, reaches(), Outcome::Silent, By::Unknown, "skipped", "cannot be read"),
            (tcp, Expect::Refused, Outcome::Refused, By::Nobody, "ok", "refused"),
            (tcp, Expect::Refused, Outcome::Answered, stranger, "failed", "answered (192.0.2.1:1); expected a refusal"),
            (tcp, Expect::Refused, Outcome::Silent, By::Nobody, "failed", "no response; expected a refusal"),
            (tcp, Expect::Lost, Outcome::Silent, By::Nobody, "ok", "dropped"),
            (tcp, Expect::Lost, Outcome::Refused, By::Nobody, "failed", "policy"),
            (tcp, Expect::Answered, Outcome::Answered, By::Nobody, "ok", "answered"),
            (tcp, Expect::Answered, Outcome::Refused, By::Nobody, "failed", "refused"),
            (udp, Expect::Answered, Outcome::Silent, By::Nobody, "skipped", "cannot see"),
            (tcp, reaches(), Outcome::Failed("no route".into()), By::Nobody, "failed", "no route"),
        ] {
            let task = Task::Dial { protocol, to: "10.96.0.10:80".parse().unwrap() };
            let attempt = Attempt { service: "a/b".into(), kind: "ClusterIP", target: String::new(), task, expect };
            let result = judge(&attempt, &Seen::Dialled(outcome, by), 7);
            assert!(result.verdict == verdict && result.text.contains(says), "{verdict} {says}: {result:?}");
        }
    }

    #[test]
    fn evaluates_affinity_hairpin_and_dns() {
        let (one, two): (SocketAddr, SocketAddr) = ("10.244.1.2:1".parse().unwrap(), "10.244.1.3:1".parse().unwrap());
        let attempt = |task: Task, expect: Expect| Attempt {
            service: String::new(),
            kind: "",
            target: String::new(),
            task,
            expect,
        };
        let stay = attempt(Task::Stay { protocol: Protocol::Tcp, to: one }, Expect::Same);
        let stayed = |ends: &[By]| {
            let all = ends.iter().map(|by| (Outcome::Answered, *by)).collect();
            judge(&stay, &Seen::Stayed(all), 0).verdict
        };
        assert_eq!(stayed(&[By::Endpoint(one), By::Endpoint(one)]), "ok");
        assert_eq!(stayed(&[By::Endpoint(one), By::Endpoint(two)]), "failed");
        assert_eq!(stayed(&[By::Endpoint(one), By::Unknown]), "skipped");
        assert_eq!(stayed(&[By::Endpoint(one), By::Nobody]), "failed");
        let packet = Packet { source: one.ip(), destination: two, protocol: Protocol::Tcp, remembered: None };
        let follow = attempt(Task::Follow { packet, itself: one }, Expect::Masqueraded);
        let followed = |ends: &[End]| {
            let ends = ends.iter().map(|end| (end.clone(), 0.5)).collect();
            judge(&follow, &Seen::Followed(ends), 0).verdict
        };
        let reaches = |destination, masqueraded| End::Reaches { destination, masqueraded };
        assert_eq!(followed(&[reaches(one, true), reaches(two, false)]), "ok");
        assert_eq!(followed(&[reaches(one, false), reaches(two, false)]), "failed");
        assert_eq!(followed(&[reaches(two, false)]), "failed");
        assert_eq!(followed(&[reaches(one, true), End::Unknown]), "skipped");
        let address = |ip: &str| Record::Address(ip.parse().unwrap());
        let expect = Expect::Records(
            BTreeSet::from([address("10.0.0.1")]),
            BTreeSet::from([address("10.0.0.1"), address("10.0.0.2")]),
        );
        let ask = attempt(Task::Ask { server: String::new(), name: String::new(), kind: Kind::A }, expect);
        let told = |code: u8, truncated: bool, records: &[&str]| {
            let records = records.iter().map(|ip| address(ip)).collect();
            let result = judge(&ask, &Seen::Told(Ok(Reply { code, truncated, records })), 0);
            (result.verdict, result.text)
        };
        assert_eq!(told(0, false, &["10.0.0.1"]).0, "ok");
        assert_eq!(told(0, false, &["10.0.0.1", "10.0.0.2"]).0, "ok");
        assert_eq!(told(0, false, &["10.0.0.2"]).0, "failed");
        assert_eq!(told(0, true, &["10.0.0.2"]).0, "ok");
        assert_eq!(told(3, false, &[]), ("failed".into(), "got NXDOMAIN; expected 10.0.0.1".into()));
        assert_eq!(judge(&ask, &Seen::Told(Err("no answer".into())), 0).text, "no answer");
        assert_eq!(judge(&ask, &Seen::Nothing, 0).verdict, "failed");
        assert_eq!(told(5, false, &[]).1, "got REFUSED; expected 10.0.0.1");
    }
}
