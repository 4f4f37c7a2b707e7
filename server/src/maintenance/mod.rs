//! Maintenance tasks that run on every member: scheduled [`backups`], renewal of its [`certificates`], and [`quota`]
//! and disk space checks.

pub mod backups;
pub mod certificates;
pub mod quota;
