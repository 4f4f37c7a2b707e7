//! Sends 100,000 new flows through a real kernel and checks that they are distributed by weight.

use super::contract;
use super::net::{Net, RESPONSE_TIMEOUT, sh};
use super::programmed_kernel::ProgrammedKernel;
use super::{endpoint, service};
use fairlead_agent::kernel::Kernel;
use fairlead_agent::plan::Plane;
use fairlead_proto::v1::Endpoint;
use std::net::{Ipv4Addr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

const CONNECTIONS: u32 = 100_000;
const WEIGHTS: [u32; 4] = [1, 2, 3, 4];

/// Returns a UDP endpoint on pod number `pod` with the given port and weight.
pub fn weighted_endpoint(pod: usize, port: u16, weight: u32) -> Endpoint {
    let node = format!("node{pod}");
    let base = endpoint(&format!("10.244.{pod}.2"), &node, &[&format!("dns:{port}/UDP")]);
    Endpoint { weight: Some(weight), pod_name: format!("pod{pod}-{port}"), ..base }
}

/// Sends [`CONNECTIONS`] new flows to the Service and returns how many arrived at each endpoint.
fn count_arrivals(net: &Net) -> Vec<u32> {
    let counts: Arc<[AtomicU32; 4]> = Arc::default();
    for (index, (pod, port)) in
        [("pod1", 9_001_u16), ("pod1", 9_002), ("pod2", 9_001), ("pod2", 9_002)].into_iter().enumerate()
    {
        let socket = net.inside(pod, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).unwrap());
        let counts = counts.clone();
        std::thread::spawn(move || {
            let mut buffer = [0; 8];
            while socket.recv_from(&mut buffer).is_ok() {
                counts[index].fetch_add(1, Ordering::Relaxed);
            }
        });
    }
    let total_received = || counts.iter().map(|count| count.load(Ordering::Relaxed)).sum::<u32>();
    sh(&format!("ip -n {} addr add 192.0.2.3/24 dev eth0", net.name("out")));
    // Use a distinct source for each packet: a repeated source belongs to an existing flow and is not balanced again.
    let source = |index: u32| {
        let address = Ipv4Addr::new(192, 0, 2, if index < CONNECTIONS / 2 { 2 } else { 3 });
        (address, u16::try_from(10_000 + index % (CONNECTIONS / 2)).unwrap())
    };
    let sent = net.inside("out", || {
        let (mut sent, mut lost) = (0, 0);
        for first in (0..CONNECTIONS).step_by(100) {
            // Send small batches so that no queue overflows.
            let sockets: Vec<UdpSocket> =
                (first..first + 100).map(|index| UdpSocket::bind(source(index)).unwrap()).collect();
            for socket in &sockets {
                sent += u32::from(socket.send_to(b"!", "10.96.0.77:953").is_ok());
            }
            let batch_deadline = Instant::now() + RESPONSE_TIMEOUT;
            while total_received() + lost < sent && Instant::now() < batch_deadline {
                std::thread::yield_now();
            }
            // Later batches must not wait for a packet that this one lost.
            lost = sent - total_received();
        }
        sent
    });
    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    while total_received() < sent && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(10));
    }
    counts.iter().map(|count| count.load(Ordering::Relaxed)).collect()
}

/// Returns Pearson's χ² statistic for the observed counts against the weights.
fn chi_square(observed: &[u32], weights: &[u32]) -> f64 {
    let (total, total_weight) = (f64::from(observed.iter().sum::<u32>()), f64::from(weights.iter().sum::<u32>()));
    let term = |(observed, weight): (&u32, &u32)| {
        let expected = total * f64::from(*weight) / total_weight;
        (f64::from(*observed) - expected).powi(2) / expected
    };
    observed.iter().zip(weights).map(term).sum()
}

/// Asserts that each endpoint receives a share of 100,000 new flows that is proportional to its weight.
pub fn assert_weighted_distribution<P: Plane>(net: &Net, kernel: impl Kernel<P> + 'static) {
    let endpoints = vec![
        weighted_endpoint(1, 9_001, WEIGHTS[0]),
        weighted_endpoint(1, 9_002, WEIGHTS[1]),
        weighted_endpoint(2, 9_001, WEIGHTS[2]),
        weighted_endpoint(2, 9_002, WEIGHTS[3]),
    ];
    let counted_service = (service("counted", "10.96.0.77", &["dns:953/UDP"]), endpoints);
    let _plane = ProgrammedKernel::start(kernel, contract::node_facts(), &[counted_service]);
    let observed = count_arrivals(net);
    let arrived: u32 = observed.iter().sum();
    assert!(arrived > CONNECTIONS - CONNECTIONS / 100, "{arrived} of {CONNECTIONS} arrived");
    let chi = chi_square(&observed, &WEIGHTS);
    // With three degrees of freedom, a correct kernel exceeds 30.7 once in a million runs. An unweighted distribution
    // scores in the thousands.
    assert!(chi < 30.7, "χ² = {chi:.1} for {observed:?} of weights {WEIGHTS:?}");
    println!("χ² = {chi:.1} for {observed:?}");
}
