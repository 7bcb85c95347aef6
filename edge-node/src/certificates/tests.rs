use std::time::{SystemTime, UNIX_EPOCH};

use certificate::acme::{AcmeSection, DirectorySection};
use runtime::net::SystemNet;
use site::{SiteMap, SiteSet};
use tls::Identities as _;

use super::*;

const DAY: Duration = Duration::from_secs(24 * 3600);

fn site(name: &str, hosts: &[&str], tls: Option<&str>) -> Site {
    let mut site = Site::new(name, hosts, &["http://o"]);
    site.tls = tls.map(str::to_owned);
    site
}

fn now() -> SystemTime {
    UNIX_EPOCH + 20_000 * DAY
}

/// Opens certificates with an unreachable CA, so that every order fails.
async fn open_certificates(
    dir: &std::path::Path,
    sites: Vec<Site>,
    is_alone: bool,
) -> Certificates {
    let acme = AcmeSection {
        contact: Vec::new(),
        directories: vec![DirectorySection::from("https://127.0.0.1:1/dir")],
    };
    let map = SiteMap::new(&SiteSet { version: 1, sites }).unwrap();
    let parts = CertificatesParts {
        is_standalone: is_alone,
        serves_https: true,
        data_dir: dir.to_owned(),
        sites: Arc::new(ArcSwap::from_pointee(
            Sites::default().updated(map, true, None),
        )),
        net: Arc::new(SystemNet),
        clock: Clock::tokio(now()),
        metrics: Metrics::new(),
    };
    Certificates::open(Vec::new(), acme.check().unwrap(), parts)
        .await
        .unwrap()
}

fn names(identity: &Identity) -> Vec<u8> {
    identity.chain().next().unwrap().to_vec()
}

#[tokio::test]
async fn certificates_from_a_control_plane_survive_a_restart_without_it() {
    let dir = tempfile::tempdir().unwrap();
    let auto = site("a", &["a.test", "*.a.test"], Some(AUTO));
    let sites = || vec![auto.clone()];
    let certificates = open_certificates(dir.path(), sites(), false).await;
    assert_eq!(certificates.distributed_version(), 0);
    let refused = certificates.wait("a.test").await.unwrap_err();
    assert!(
        refused.contains("control-plane certificates list"),
        "{refused}"
    );

    let authority = Authority::generate("Test", now());
    let issue = |name: &str| authority.issue(&[name.to_owned()], now()).unwrap();
    let page = |version, changed: &[&str], all: &[&str]| CertificateUpdate {
        store: StoreId::default(),
        zone: None,
        changes: LastChanges::new(),
        unusable: None,
        ca: None,
        version,
        thumbprint: Some("thumb".to_owned()),
        tokens: None,
        changed: changed
            .iter()
            .map(|name| (format!("auto:{name}"), issue(name)))
            .collect(),
        all: Some(all.iter().map(|name| format!("auto:{name}")).collect()),
    };
    let first = page(3, &["a.test", "b.test"], &["a.test", "b.test"]);
    // Put a file where the directory should be, so that every write fails.
    let certificates_dir = dir.path().join("certificates");
    std::fs::write(&certificates_dir, "").unwrap();
    certificates.apply_distributed(first);
    certificates.write_distributed().unwrap_err();
    let found = certificates.find(Some("a.test")).unwrap();
    std::fs::remove_file(&certificates_dir).unwrap();
    certificates.apply_distributed(page(4, &[], &["a.test"]));
    certificates.write_distributed().unwrap();

    let again = open_certificates(dir.path(), sites(), false).await;
    assert_eq!(again.distributed_version(), 4);
    assert_eq!(names(&again.find(Some("a.test")).unwrap()), names(&found));
    assert!(again.find(Some("b.test")).is_none());
    let challenge = "/.well-known/acme-challenge/token";
    for (host, response) in [("a.test", Some("token.thumb")), ("x.a.test", None)] {
        let actual = again.acme_challenge_response(&auto, host, challenge);
        assert_eq!(actual.as_deref(), response, "{host}");
    }
    let other = site("b", &["b.test"], None);
    assert_eq!(
        again.acme_challenge_response(&other, "b.test", challenge),
        None
    );

    // Once a control plane lists its tokens, all others are left to the origin.
    for (token, response) in [("token", Some("token.thumb")), ("another", None)] {
        again.apply_distributed(CertificateUpdate {
            tokens: Some(vec![token.to_owned()]),
            ..page(5, &[], &["a.test"])
        });
        let actual = again.acme_challenge_response(&auto, "a.test", challenge);
        assert_eq!(actual.as_deref(), response);
    }
}

#[tokio::test]
async fn a_missing_certificate_is_reported_with_a_hint() {
    let dir = tempfile::tempdir().unwrap();
    let sites = vec![
        site("plain", &["plain.test"], None),
        site("named", &["named.test"], Some("www")),
        site("own", &["*.own.test"], Some(INTERNAL)),
        site("auto", &["*"], Some(AUTO)),
    ];
    let certificates = open_certificates(dir.path(), sites, true).await;
    for (name, hint) in [
        ("plain.test", "set its `tls` to \"auto\""),
        ("named.test", "add [[certificate]] with name = \"www\""),
        ("printer.lan", "not a public name"),
    ] {
        let refused = certificates.wait(name).await.unwrap_err();
        assert!(refused.contains(hint), "{name}: {refused}");
    }
    let issued = certificates.wait("www.own.test").await.unwrap();
    let found = certificates.find(Some("www.own.test")).unwrap();
    assert_eq!(names(&issued), names(&found));
}

#[tokio::test]
async fn a_failed_order_fails_its_waiters_and_is_not_repeated_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let sites = vec![site("auto", &["*"], Some(AUTO))];
    let certificates = open_certificates(dir.path(), sites, true).await;
    let running = runtime::spawn(certificates.clone().run());
    let refused = certificates.wait("www.example.com").await.unwrap_err();
    assert!(refused.contains("127.0.0.1:1"), "{refused}");
    let refused = certificates.wait("www.example.com").await.unwrap_err();
    assert!(refused.contains("the next order is in"), "{refused}");
    running.abort();
    // Nothing is stored for a made-up name.
    assert!(orders_in(&certificates.0.dir).all::<Record>().is_empty());
}
