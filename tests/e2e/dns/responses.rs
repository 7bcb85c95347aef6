//! The responses that resolvers depend on, as `dig` sees them, and the limits of the name server.

use std::time::Duration;

use tokio::{
    io::AsyncWriteExt,
    net::{TcpStream, UdpSocket},
    time::timeout,
};

use super::*;

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs dig")]
async fn each_kind_of_dns_query_gets_the_right_response() {
    let mut steered = Steered::prepare(free_port(), |plan| plan).await;
    steered.start().await;
    let [europe, america, asia] =
        [0, 1, 2].map(|edge| format!("30 IN A {}", steered.address(edge)));
    let soa = "cdn.example.test. 30 IN SOA ns1.example.test. hostmaster.cdn.example.test.";
    let empty = ["NOERROR", "flags: qr aa rd;", "ANSWER: 0", soa];
    let rows: &[(&str, &[&str])] = &[
        (
            "cDn.ExAmple.tEst",
            &[
                ";cDn.ExAmple.tEst. IN A",
                "flags: qr aa rd;",
                "ANSWER: 1,",
                &europe,
            ],
        ),
        ("a.b.cdn.example.test +tcp", &[&europe]),
        ("cdn.example.test +noedns", &[&europe, "ADDITIONAL: 0"]),
        ("b.cdn.example.test", &empty),
        ("acme.cdn.example.test NS", &empty),
        ("nothing.cdn.example.test TXT", &empty),
        (
            "cdn.example.test +subnet=18.0.0.0/24",
            &[&america, "CLIENT-SUBNET: 18.0.0.0/24/"],
        ),
        ("cdn.example.test +subnet=165.21.0.0/24", &[&asia]),
        (
            "cdn.example.test +subnet=2406:3003::/56",
            &[&asia, "CLIENT-SUBNET: 2406:3003::/56/"],
        ),
        (
            "cdn.example.test +subnet=250.1.2.0/24",
            &[&europe, "CLIENT-SUBNET: 250.1.2.0/24/3 "],
        ),
        (
            "cdn.example.test +subnet=10.1.2.0/24",
            &[&europe, "CLIENT-SUBNET: 10.1.2.0/24/8 "],
        ),
        ("cdn.example.test +subnet=0", &[&europe, "/0/0 "]),
        ("cdn.example.test +ednsopt=8:00011700010203", &["FORMERR"]),
        (
            "cdn.example.test AAAA +subnet=18.0.0.0/24",
            &["ANSWER: 0", soa, "CLIENT-SUBNET: 18.0.0.0/24/0 "],
        ),
        ("cdn.example.test HTTPS", &empty),
        ("cdn.example.test SVCB", &empty),
        ("cdn.example.test CAA", &empty),
        ("cdn.example.test SOA", &["3600 IN SOA ns1.example.test."]),
        (
            "cdn.example.test NS",
            &["ANSWER: 2,", "NS ns1.example.test.", "NS ns2.example.test."],
        ),
        (
            "cdn.example.test ANY +notcp",
            &["ANSWER: 1,", "HINFO \"RFC8482\" \"\""],
        ),
        (
            "cdn.example.test +dnssec +ednsopt=65001:ab",
            &["flags: do;", "ANSWER: 1,", &europe],
        ),
        (
            "cdn.example.test +edns=1 +noednsnegotiation",
            &["BADVERS", "version: 0"],
        ),
        (
            "cdn.example.test cdn.example.test SOA +tcp +keepopen",
            &[&europe, "3600 IN SOA"],
        ),
        ("example.test", &["REFUSED"]),
        ("version.bind CH TXT", &["REFUSED"]),
        ("cdn.example.test AXFR +comments", &["REFUSED"]),
        ("cdn.example.test +opcode=notify", &["NOTIMP"]),
    ];
    for (query, expected) in rows {
        for server in 0..2 {
            let output = dig(steered.server(server), query).await.unwrap();
            assert!(
                expected.iter().all(|part| output.contains(part)),
                "{query}: {expected:?} in {output}"
            );
        }
    }
    steered
        .prints(
            "dns --client 165.21.0.1",
            &["SG) goes to edge-3", "edge-3 is the nearest available edge"],
        )
        .await;
    let status = steered
        .cluster
        .control
        .as_ref()
        .unwrap()
        .get_admin("/v1/dns")
        .await
        .unwrap()
        .json()
        .unwrap();
    assert_eq!(
        status["steering"]["edges"][1]["countries"][0]["country"], "US",
        "{status}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flood_is_limited_and_idle_connections_do_not_block_tcp() {
    let mut steered = Steered::prepare(free_port(), |plan| {
        plan.edge_setting("limits", "dns_responses", 20)
    })
    .await;
    let server = steered.server(0);
    steered.start().await;

    let query = b"\0\x01\0\0\0\x01\0\0\0\0\0\0\x03cdn\x07example\x04test\0\0\x01\0\x01";
    let socket = UdpSocket::bind((steered.host(200), 0)).await.unwrap();
    let gets_truncated = async || {
        for _ in 0..100 {
            socket.send_to(query, server).await?;
        }
        let mut response = [0; 512];
        while let Ok(length) = timeout(Duration::from_millis(200), socket.recv(&mut response)).await
        {
            if response[2] & 2 != 0 {
                ensure!(length? == query.len());
                return Ok(());
            }
        }
        anyhow::bail!("all responses are complete")
    };
    eventually("the flood is limited", gets_truncated)
        .await
        .unwrap();
    let limited = steered.cluster.edges[0]
        .metric("edge_dns_queries_total", &["result=\"limited\""])
        .await;
    assert!(limited.unwrap() >= 2.0);

    let mut idle = Vec::new();
    for _ in 0..600 {
        idle.push(TcpStream::connect(server).await.unwrap());
        idle.last_mut().unwrap().write_all(&[0]).await.unwrap();
    }
    let over_tcp = async || Ok(client::query(server, Protocol::Tcp, ZONE, Rtype::A).await?);
    assert_eq!(eventually("TCP works", over_tcp).await.unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_server_fails_queries_until_it_has_sites_and_then_needs_no_control_plane() {
    let mut steered = Steered::prepare(free_port(), |plan| plan).await;
    steered.cluster.edges[0].launch().unwrap();
    let fails = async || {
        let error = steered
            .offered(0)
            .await
            .expect_err("the name server has no zone yet");
        ensure!(error.to_string().contains("SERVFAIL"), "{error}");
        Ok(())
    };
    eventually("DNS responds", fails).await.unwrap();
    steered.cluster.edges[0].kill9().await.unwrap();
    steered.start().await;

    steered.cluster.edges[1].terminate().await.unwrap();
    steered
        .cluster
        .control
        .as_mut()
        .unwrap()
        .kill9()
        .await
        .unwrap();
    steered.cluster.edges[1].launch().unwrap();
    let first = eventually("DNS responds", async || steered.offered(1).await)
        .await
        .unwrap();
    assert_eq!(first, [0], "the name server remembers the other edges");

    let _old = steered.cluster.edges[1].upgrade().await.unwrap();
    assert_eq!(
        eventually("DNS responds", async || steered.offered(1).await)
            .await
            .unwrap(),
        [0]
    );
    let not_ready = steered.cluster.edges[1]
        .metric("edge_dns_queries_total", &["result=\"not_ready\""])
        .await;
    assert_eq!(not_ready.unwrap(), 0.0);
}
