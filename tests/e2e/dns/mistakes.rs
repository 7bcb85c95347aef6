//! Setup mistakes and faults on a cluster in network namespaces. `mistakes.py` has the table, and also works without
//! cargo.

use harness::nodes::{
    capacity,
    process::{Binaries, checkout},
};
use tokio::process::Command;

use crate::installed;

macro_rules! scenarios {
    ($($name:ident,)*) => {$(
        #[tokio::test]
        #[cfg_attr(not(feature = "external"), ignore = "needs Python, nft, dig, named, unbound and pebble")]
        async fn $name() {
            run(stringify!($name)).await;
        }
    )*};
}

scenarios! {
    a_domain_with_mail_moves_from_an_exported_zone_file,
    edge_on_port_8080,
    edge_with_a_private_address,
    edge_with_a_mistyped_address,
    firewall_blocks_https,
    firewall_blocks_ipv6,
    ipv6_appears_later_and_not_on_all_edges,
    floating_address_arrives_after_the_start,
    edge_is_frozen,
    edge_crashes_again_and_again,
    edge_does_not_come_back_from_a_restart,
    edge_loses_large_packets,
    edge_expects_the_proxy_protocol,
    edge_cannot_fetch_a_new_host,
    traffic_allowance_is_spent,
    route_between_the_name_servers_fails,
    last_name_server_blocks_its_web_ports,
    firewall_blocks_dns_over_tcp,
    no_edge_listens_for_dns,
    delegation_is_deleted,
    name_server_record_has_the_wrong_edge,
    parent_has_a_ds_record,
    host_has_no_record,
    apex_keeps_the_old_servers_ipv6_address,
    apex_points_to_a_removed_edge,
    control_plane_restarts_without_its_zone,
    control_plane_restarts_without_its_sites,
    zone_name_is_mistyped,
    zone_file_is_invalid_at_a_reload,
    zone_file_is_cut_off,
    webhook_refuses_every_message,
    no_edge_listens_for_https,
    site_names_a_missing_certificate,
    origin_port_is_mistyped,
    origin_fails_every_request,
    origin_refuses_one_edge,
    resolver_of_the_edges_is_silent,
    line_to_the_origin_loses_large_packets,
    doctor_sends_no_request_to_the_origin,
}

/// The edges and the control plane of a scenario.
const NODES: usize = 4;

async fn run(name: &str) {
    capacity::reserve(NODES).await;
    let programs = Binaries::find().await.unwrap();
    let output = Command::new(installed("python3"))
        .arg(checkout().join("tests/e2e/dns/mistakes.py"))
        .arg(name)
        .args([&programs.edge_node, &programs.control_plane])
        .output()
        .await
        .unwrap();
    println!("{}", String::from_utf8_lossy(&output.stdout));
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
}
