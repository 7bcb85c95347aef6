//! Log destinations: rotated files, standard output, a full disk, and syslog servers.

use std::{fs, path::Path, time::Duration};

use anyhow::ensure;
use harness::{
    clients::client::{Client, raw, raw_status},
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{HOST, Plan},
        process::{Process, eventually, run},
    },
};
use tokio::{
    io::AsyncReadExt,
    net::{TcpListener, UdpSocket, UnixDatagram},
    time::{sleep, timeout},
};
use toml::Value;

use super::{access, lines, wait_for_lines};
use crate::{SECOND, installed, operations::reload::reload, started, text};

/// Waits until this is the last line of a log.
async fn ends_with(log: &Path, line: &str) {
    let read = eventually("the last request is in the log", async || {
        let lines = lines(log);
        ensure!(lines.last().is_some_and(|last| last == line), "{line}");
        Ok(())
    });
    read.await.unwrap();
}

/// Rotation by renaming, by renaming with SIGHUP, and by logrotate: no line is lost or truncated.
#[tokio::test(flavor = "multi_thread")]
async fn a_log_is_rotated_under_traffic() {
    const VISITS: usize = 2_000;
    let origin = Origin::start().await.unwrap();
    origin.route("/page", MockResponse::bytes("page").max_age(600));
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("access.log");
    let plan = Plan::standalone(&origin.url());
    let plan = plan.edge_setting("log", "access", access(log.display(), "$args"));
    let mut cluster = started(plan).await;
    let edge = &mut cluster.edges[0];
    let url = edge.url("/page");
    let visits = tokio::spawn(async move {
        let client = Client::new();
        for n in 0..VISITS {
            let url = format!("{url}?{n}");
            client.get_with(&url, &[("host", HOST)]).await.unwrap();
        }
    });
    let mut renamed = 0;
    while !visits.is_finished() {
        // The new file may not exist yet.
        let to = dir.path().join(format!("access.log.{}", 10 + renamed));
        renamed += usize::from(fs::rename(&log, to).is_ok());
        if renamed % 2 == 0 {
            edge.process().signal_reload();
        }
        sleep(SECOND / 20).await;
    }
    visits.await.unwrap();
    let numbers = || {
        let files = fs::read_dir(dir.path()).unwrap();
        let all = files.flat_map(|file| lines(&file.unwrap().path()));
        let mut numbers: Vec<usize> = all.filter_map(|line| line.parse().ok()).collect();
        numbers.sort_unstable();
        numbers
    };
    edge.terminate().await.unwrap();
    assert_eq!(numbers(), (0..VISITS).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs logrotate")]
async fn logrotate_rotates_the_log() {
    let logrotate = installed("logrotate");
    let origin = Origin::start().await.unwrap();
    origin.route("/page", MockResponse::bytes("page").max_age(600));
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("access.log");
    let plan = Plan::standalone(&origin.url());
    let plan = plan.edge_setting("log", "access", access(log.display(), "$args"));
    let mut cluster = started(plan).await;
    let edge = &mut cluster.edges[0];
    edge.get("/page?before").await.unwrap();
    ends_with(&log, "before").await;
    let file = log.display();
    let pid = edge.process().id().unwrap();
    let rules =
        format!("{file} {{\n  rotate 7\n  postrotate\n    kill -HUP {pid}\n  endscript\n}}\n");
    let other = tempfile::tempdir().unwrap();
    let [rules_file, state] = ["rules", "state"].map(|name| other.path().join(name));
    fs::write(&rules_file, rules).unwrap();
    let args = ["--force", "--state", text(&state), text(&rules_file)];
    let (status, output) = run(&logrotate, &args, &[]).await.unwrap();
    assert!(status.success(), "{output}");
    ends_with(&dir.path().join("access.log.1"), "before").await;
    edge.get("/page?after").await.unwrap();
    ends_with(&log, "after").await;
    assert_eq!(lines(&log), ["after"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_log_is_rotated_by_the_edge_and_no_line_is_lost() {
    let origin = Origin::start().await.unwrap();
    origin.route("/page", MockResponse::bytes("page").max_age(600));
    let dir = tempfile::tempdir().unwrap();
    let mut section = access(
        dir.path().join("access.log").display(),
        "$args $http_user_agent",
    );
    let sizes = [("max_size", Value::from("1MiB")), ("keep", Value::from(50))];
    let sizes = sizes.map(|(key, value)| (key.to_owned(), value));
    section.as_table_mut().unwrap().extend(sizes);
    let plan = Plan::standalone(&origin.url()).edge_setting("log", "access", section);
    let mut cluster = started(plan).await;
    let edge = &mut cluster.edges[0];
    let agent = "x".repeat(7_000);
    let mut visits = 0;
    while !dir.path().join("access.log.2").exists() {
        assert!(visits < 20_000, "the log is not renamed");
        let page = format!("/page?{visits}");
        let headers = [("user-agent", &*agent)];
        edge.get_with(&page, &headers).await.unwrap();
        visits += 1;
    }
    edge.terminate().await.unwrap();
    let files = fs::read_dir(dir.path()).unwrap();
    let all = files.flat_map(|file| lines(&file.unwrap().path()));
    let numbers = all.map(|line| line.split(' ').next().unwrap().parse::<usize>());
    let mut numbers: Vec<_> = numbers.map(Result::unwrap).collect();
    numbers.sort_unstable();
    assert_eq!(numbers, (0..visits).collect::<Vec<_>>());
}

/// Logging to standard output is the usual setup in containers.
#[tokio::test(flavor = "multi_thread")]
async fn standard_output_has_only_access_log_lines() {
    let origin = Origin::start().await.unwrap();
    origin.route("/page", MockResponse::bytes("page").max_age(600));
    let plan = Plan::standalone(&origin.url());
    let plan = plan.edge_setting("log", "access", access("stdout", "$status $uri"));
    let cluster = plan.prepare().await.unwrap();
    let edge = &cluster.edges[0];
    let command = "exec \"$0\" --config \"$1\" 2>/dev/null";
    let args = ["-c", command, text(&edge.binary), text(&edge.config)];
    let process = Process::start("edge", Path::new("/bin/sh"), &args, &[]).unwrap();
    let ready = eventually("the edge is ready", async || {
        let status = edge.get_admin("/readyz").await?.status;
        ensure!(status == 200, "{status}");
        Ok(())
    });
    ready.await.unwrap();
    for (path, line) in [("/page", "200 /page"), ("/none", "404 /none")] {
        edge.get(path).await.unwrap();
        let written = eventually("the request is logged", async || {
            let last = process.log().tail(1);
            ensure!(last == [line], "{last:?}");
            Ok(())
        });
        written.await.unwrap();
    }
    assert_eq!(process.log().tail(10), ["200 /page", "404 /none"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_drops_log_lines_but_no_response() {
    const VISITS: usize = 50;
    let origin = Origin::start().await.unwrap();
    origin.route("/page", MockResponse::bytes("page").max_age(600));
    let plan = Plan::standalone(&origin.url());
    let plan = plan.edge_setting("log", "access", access("/dev/full", "combined"));
    let mut cluster = started(plan).await;
    let edge = &mut cluster.edges[0];
    // The edge logs a request before it closes the connection.
    let request = format!("GET /page HTTP/1.1\r\nhost: {HOST}\r\nconnection: close\r\n\r\n");
    for _ in 0..VISITS {
        let response = raw(edge.http, request.as_bytes()).await.unwrap();
        assert_eq!(raw_status(&response), Some(200));
    }
    let output = edge.log();
    let reported = eventually("the write error is logged", async || {
        ensure!(!output.matching("cannot write the access log").is_empty());
        Ok(())
    });
    reported.await.unwrap();

    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("access.log");
    edge.configure("log", "access", access(log.display(), "$uri"))
        .unwrap();
    reload(edge).await;
    edge.get("/page").await.unwrap();
    assert_eq!(wait_for_lines(&log, 1).await, ["/page"]);
    let counted = eventually("dropped lines are counted", async || {
        let dropped = edge.metric("edge_access_log_dropped_total", &[]).await?;
        ensure!(dropped == VISITS as f64, "{dropped}");
        Ok(())
    });
    counted.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_syslog_server_gets_the_lines_over_udp_tcp_and_a_socket() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    let socket = UnixDatagram::bind(&path).unwrap();
    let udp = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let origin = Origin::start().await.unwrap();
    origin.route("/page", MockResponse::bytes("page"));
    let mut cluster = started(Plan::standalone(&origin.url())).await;
    let edge = &mut cluster.edges[0];
    for to in [
        format!("udp://{}", udp.local_addr().unwrap()),
        format!("tcp://{}", tcp.local_addr().unwrap()),
        format!("unix://{}", path.display()),
    ] {
        edge.configure("log", "access", access(&to, "combined"))
            .unwrap();
        reload(edge).await;
        edge.get("/page").await.unwrap();
        let mut message = vec![0; 1 << 10];
        let receiving = async {
            let length = match &to[..4] {
                "udp:" => udp.recv(&mut message).await?,
                "unix" => socket.recv(&mut message).await?,
                _ => {
                    let (mut stream, _) = tcp.accept().await?;
                    // RFC 6587 §3.4.1: the length, and a space.
                    let mut length = 0;
                    while let digit @ b'0'..=b'9' = stream.read_u8().await? {
                        length = 10 * length + usize::from(digit - b'0');
                    }
                    stream.read_exact(&mut message[..length]).await?
                }
            };
            std::io::Result::Ok(length)
        };
        let length = timeout(Duration::from_secs(60), receiving).await;
        message.truncate(length.unwrap().unwrap());
        let message = String::from_utf8(message).unwrap();
        assert!(message.starts_with("<190>1 20"), "{to}: {message}");
        assert!(message.contains("Z edge-1 edge-node "), "{to}: {message}");
        let line = "\"GET /page HTTP/1.1\" 200 4 \"-\" \"-\"";
        assert!(message.ends_with(line), "{to}: {message}");
    }
}
