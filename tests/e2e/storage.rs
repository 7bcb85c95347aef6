//! Disk faults on edges, and the control plane's stores.

mod damage;
mod data_dir_loss;
mod disk_faults;
mod etcd_auth;
mod etcd_compaction;
mod lost_store;
mod owners;
mod rollback;
mod store_contract;
mod two_control_planes;
