//! Storage maintenance that runs on every member: quota and disk space checks, and scheduled [`backups`].

pub mod backups;
pub mod certificates;
pub mod quota;
