//! Maintenance tasks that run on every member: scheduled [`backups`], renewal of its [`certificates`], [`quota`]
//! and disk space checks, and the records of users' certificates.

pub mod backups;
pub mod certificates;
pub mod quota;
pub(crate) mod user_records;
