//! Simulated time and randomness for the current process. This module overrides libc's `clock_gettime` and `getrandom`
//! on the simulation thread, which makes hash tables, task scheduling, elections and timestamps deterministic in every
//! library.
//!
//! Invariant: other threads get the kernel's real results.
#![allow(unsafe_code, reason = "overrides libc functions by symbol name")]

use crate::random::Random;
use nix::libc::{self, c_int, c_long, c_uint, clockid_t, size_t, ssize_t, timespec};
use std::cell::Cell;
use std::time::Duration;

/// Wall-clock start of every simulation (2026-01-01), in seconds since the Unix epoch.
const EPOCH: u64 = 1_767_225_600;
/// Start value of the monotonic clocks, in seconds.
const UPTIME: u64 = 100_000;

/// Nanoseconds since the start of the simulation, and the state of its random number generator.
type SimulatedState = (u64, u64);

thread_local! {
    static STATE: Cell<Option<SimulatedState>> = const { Cell::new(None) };
}

/// Switches the calling thread to simulated time and randomness.
pub fn enable(seed: u64) {
    STATE.set(Some((0, Random::new(seed).next_u64())));
}

/// Advances the simulated clock.
pub fn advance(duration: Duration) {
    let duration = u64::try_from(duration.as_nanos()).unwrap_or_default();
    STATE.set(STATE.get().map(|(now, rng_state)| (now + duration, rng_state)));
}

#[unsafe(no_mangle)]
extern "C" fn getrandom(buffer: *mut u8, length: size_t, flags: c_uint) -> ssize_t {
    let Some((now, mut rng_state)) = STATE.get() else {
        // SAFETY: the caller's arguments are passed on unchanged.
        let result: c_long = unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) };
        return result as ssize_t;
    };
    for offset in 0..length {
        let mut random = Random::new(rng_state);
        rng_state = random.next_u64();
        // SAFETY: the caller provides a buffer of `length` bytes.
        unsafe { buffer.add(offset).write((rng_state >> 32) as u8) };
    }
    STATE.set(Some((now, rng_state)));
    length as ssize_t
}

#[unsafe(no_mangle)]
extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    let base_seconds = match clock {
        libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => EPOCH,
        libc::CLOCK_MONOTONIC | libc::CLOCK_MONOTONIC_COARSE | libc::CLOCK_MONOTONIC_RAW | libc::CLOCK_BOOTTIME => {
            UPTIME
        }
        _ => 0,
    };
    match STATE.get() {
        Some((now, _)) if base_seconds > 0 => {
            let (seconds, nanos) = (base_seconds + now / 1_000_000_000, now % 1_000_000_000);
            // SAFETY: the caller provides a valid pointer to a `timespec`.
            unsafe { time.write(timespec { tv_sec: seconds as i64, tv_nsec: nanos as i64 }) };
            0
        }
        // SAFETY: the caller's arguments are passed on unchanged.
        _ => unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) as c_int },
    }
}
