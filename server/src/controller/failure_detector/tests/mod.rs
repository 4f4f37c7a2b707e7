//! Tests of the failure detector in a simulated cluster, with simulated time.

mod overlapping;
mod properties;
mod scenarios;
mod simulation;
