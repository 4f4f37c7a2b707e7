//! Tests of the state machine, by topic.

mod access;
mod dual_stack;
mod endpoints;
mod hosts;
mod lifecycle;
mod nodes;
mod requests;
mod services;
mod slices;
