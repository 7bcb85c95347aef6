//! Purges from the command line.

use harness::{clients::client::Client, doubles::origin::MockResponse, nodes::cluster::JSON};
use http::Method;
use wire::PurgeStatus;

use super::Fixture;
use crate::security::tokens::command;

#[tokio::test(flavor = "multi_thread")]
async fn commands_purge_list_and_show() {
    let fixture = Fixture::new(2).await;
    fixture.old_everywhere().await;
    let control = fixture.control();
    let purge = [
        "purge", "--site", "site", "--url", "/a", "--url", "/b", "--tag", "img-1",
    ];
    let (code, output) = command(control, &purge, None).await;
    assert_eq!(code, 0, "{output}");
    assert!(output.contains("acknowledged by 2 of 2 edges"), "{output}");
    assert_eq!(fixture.purged_pages().await, ["/a", "/b", "/img/1"]);
    let soft = [
        "purge", "--site", "site", "--all", "--soft", "--wait", "none", "--json",
    ];
    let (code, output) = command(control, &soft, None).await;
    assert_eq!(code, 0, "{output}");
    let status: PurgeStatus = serde_json::from_str(output.trim()).unwrap();
    assert!(status.soft, "{status:?}");
    let (code, output) = command(control, &["purges", "list"], None).await;
    assert_eq!(code, 0, "{output}");
    assert!(
        output.contains("tag img-1") && output.contains("everything"),
        "{output}"
    );
    assert!(
        output.lines().all(|line| line.chars().count() <= 80),
        "{output}"
    );
    // The control plane's address may be given without `http://`.
    let at = control.http.to_string();
    let (code, output) = command(control, &["purges", "list", "--api", &at], None).await;
    assert_eq!(code, 0, "{output}");
    // A limited list shows the newest purges, not the oldest.
    let (code, output) = command(control, &["purges", "list", "--limit", "1"], None).await;
    assert!(
        code == 0 && output.contains("everything") && !output.contains("img-1"),
        "{output}"
    );
    let seq = status.seq.to_string();
    let (code, output) = command(control, &["purges", "show", &seq], None).await;
    assert!(code == 0 && output.contains("soft purge"), "{output}");
    for (arguments, words) in [
        (&["purge", "--site", "none", "--all"][..], "no site"),
        (&["purge", "--site", "site", "--url", "nowhere"], "urls[0]"),
        (
            &["purges", "show", "9999999"],
            "in the log: it never existed",
        ),
    ] {
        let (code, output) = command(control, arguments, None).await;
        assert!(code == 1 && output.contains(words), "{code} {output}");
    }
    let (code, output) = command(control, &["purge", "--site", "site"], None).await;
    assert!(code == 2 && output.contains("--url"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn pasted_urls_are_normalized() {
    let fixture = Fixture::new(1).await;
    let control = fixture.control();
    let edge = &fixture.cluster.edges[0];
    let list = fixture.cluster.root.join("list");
    let pasted = "\u{feff}# old pages\r\n\"https://SITE.test:443/img/*\"\r\n/b#top\r\n";
    std::fs::write(&list, pasted).unwrap();
    let list = list.to_string_lossy();
    for (arguments, gone) in [
        (&["--url", " site.test/a "][..], &["/a"][..]),
        (
            &["--tag", "a,img-1", "--tag", "b x"],
            &["/a", "/b", "/img/1"],
        ),
        (&["--tag", "\"a\";\"img-1\""], &["/a", "/img/1"]),
        (&["--list", &list], &["/b", "/img/1", "/img/2"]),
    ] {
        fixture.clean().await;
        fixture.old_everywhere().await;
        let purge = [&["purge", "--site", "site"][..], arguments].concat();
        let (code, output) = command(control, &purge, None).await;
        assert_eq!(code, 0, "{output}");
        assert_eq!(fixture.purged_pages().await, gone, "{arguments:?}");
    }
    // A script sends a file as an editor saved it, with a BOM and CRLF.
    let body = "\u{feff}{\"site\": \"site\",\r\n\"urls\": \"/a, SITE.test/b\"}\r\n";
    let client = Client::new();
    for (path, status) in [("/v1/purges", 200), ("/v1/warm", 202)] {
        let url = control.url(path);
        let sent = client.send(Method::POST, &url, &[JSON], body.into()).await;
        let sent = sent.unwrap();
        assert_eq!(sent.status, status, "{path}: {}", sent.text());
    }
    // A purge that could match nothing is rejected, with a hint.
    for (arguments, words) in [
        (["--url", "/gen/*/a"], "has a * in the middle"),
        (["--url", "*.css"], "only prefixes"),
        (["--tag", "img-*"], "name each tag"),
    ] {
        let purge = [&["purge", "--site", "site"][..], &arguments].concat();
        let (code, output) = command(control, &purge, None).await;
        assert!(code == 1 && output.contains(words), "{code} {output}");
    }
    // A `*` within a URL has two spellings.
    for stored in ["/wiki/C*", "/wiki/C%2A"] {
        let is_hit = async || edge.get(stored).await.unwrap().cache_status().hit;
        fixture
            .origin
            .route(stored, MockResponse::bytes("*").max_age(600));
        is_hit().await;
        assert!(is_hit().await, "{stored}");
        let purge = ["purge", "--site", "site", "--url", "/wiki/C%2A"];
        let (code, output) = command(control, &purge, None).await;
        assert_eq!(code, 0, "{output}");
        assert!(!is_hit().await, "{stored}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lists_of_any_length_and_format_are_purged() {
    let fixture = Fixture::new(1).await;
    let control = fixture.control();
    let path = fixture.cluster.root.join("list");
    let purge = async |list: &str| {
        std::fs::write(&path, list).unwrap();
        command(
            control,
            &["purge", "--site", "site", "--list", path.to_str().unwrap()],
            None,
        )
        .await
    };
    let many: String = (0..1_500).map(|n| format!("/other/{n}\n")).collect();
    for list in [
        &format!("/a\n{many}/b\n"),
        "<urlset><url><loc>http://site.test/a</loc></url><url><loc>http://site.test/b</loc></url></urlset>",
        "Report for May\n\nViews,Page\n3,/a\n4,/b\n7,Total\n",
        "/a,3\n/b,4\n",
    ] {
        fixture.clean().await;
        fixture.old_everywhere().await;
        let (code, output) = purge(list).await;
        assert_eq!(code, 0, "{output}");
        assert_eq!(fixture.purged_pages().await, ["/a", "/b"], "{list:.80}");
    }
    let (code, output) = purge(&format!("# old\n{many}/my file.pdf\n")).await;
    let is_named =
        output.contains("line 1502: \"/my file.pdf\"") && output.contains("only 1 of 2 purges");
    assert!(code == 1 && is_named, "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_url_of_any_length_is_explained_and_purged_without_naming_its_site() {
    let fixture = Fixture::new(1).await;
    let control = fixture.control();
    let edge = &fixture.cluster.edges[0];
    fixture
        .origin
        .route("/search", MockResponse::bytes("found").max_age(600));
    for target in [
        "/search".to_owned(),
        format!("/search?q={}", "%28a".repeat(800)),
    ] {
        let url = format!("http://site.test{target}");
        edge.get(&target).await.unwrap();
        crate::stored(edge, &target).await;
        let (code, output) = command(control, &["explain", &url], None).await;
        assert!(
            code == 0 && output.contains("edge-1: cached: memory") && output.contains("max-age"),
            "{output}"
        );
        let (code, output) = command(control, &["purge", &url], None).await;
        assert!(code == 0 && output.contains("of site site"), "{output}");
        assert!(!edge.get(&target).await.unwrap().cache_status().hit);
    }
    for url in ["/a", "http://other.test/a"] {
        let (code, output) = command(control, &["purge", url], None).await;
        assert!(
            code == 1 && output.contains(url) && output.contains("name the site"),
            "{output}"
        );
    }
}
