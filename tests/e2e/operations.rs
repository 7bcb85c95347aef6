//! Running a cluster: configuration, reloads, upgrades, metrics, logs, `doctor` and the control room.

pub(crate) mod access_log;
mod command_line;
mod config_errors;
mod config_input;
pub(crate) mod doctor;
mod drain;
mod false_alarms;
mod healthy_traffic;
mod metrics;
mod outcomes;
mod preview;
mod process_faults;
mod released_configs;
pub(crate) mod reload;
mod requests;
mod rolling_upgrade;
mod usage;
mod visits;
mod web;
mod webhook;
