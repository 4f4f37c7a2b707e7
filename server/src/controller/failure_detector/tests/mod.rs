//! Tests of the failure detector in a simulated cluster, with simulated time.

mod properties;
mod scenarios;
mod simulation;
