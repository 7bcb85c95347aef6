//! How a control plane authenticates to etcd, and the errors when etcd rejects it.

use std::{fs, path::Path, sync::Arc};

use anyhow::ensure;
use control_plane::store::{Change, EtcdConfig, Store};
use harness::{
    doubles::origin::Origin,
    external::etcd::{Etcd, Pem},
    nodes::{cluster::Plan, process::eventually},
};
use http::Method;
use runtime::net::SystemNet;
use serde_json::json;
use tls::client::TlsFiles;

use crate::{
    installed,
    security::tokens::call,
    started,
    storage::store_contract::{commit, config, connected, next, put},
};

/// The user that [`Etcd::require_login`] adds.
const USER: Option<(&str, &str)> = Some(("cdn", "secret"));

fn with(etcd: &Etcd, user: Option<(&str, &str)>, prefix: &str) -> EtcdConfig {
    EtcdConfig {
        user: user.map(|(name, password)| (name.to_owned(), password.to_owned())),
        ..config(etcd, prefix)
    }
}

/// Returns the startup error for this configuration.
async fn startup_error(config: EtcdConfig) -> String {
    let refused = Store::etcd(config, Arc::new(SystemNet)).await;
    refused.unwrap_err().to_string()
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs etcd and etcdctl")]
async fn etcd_may_require_a_login_at_any_time_and_each_error_has_a_hint() {
    let binary = installed("etcd");
    let etcdctl = installed("etcdctl");
    let mut etcd = Etcd::start(&binary, 1).await.unwrap();
    // Until etcd has users, no login is possible.
    let store = connected(with(&etcd, USER, "geo-cdn/")).await;
    let at = put(&store, "a/1", "x").await;
    let mut watch = store.watch("a/", at).await.unwrap();
    etcd.require_login(&etcdctl).await.unwrap();
    let at = put(&store, "a/1", "y").await;
    let reported = next(&mut watch).await;
    assert_eq!(reported, commit(at, &[Change::put("a/1", "y")]));

    // A member forgets all logins when it restarts. At this point, only the watch needs to log in again.
    etcd.kill9(0).await.unwrap();
    etcd.restart(0).await.unwrap();
    let another = EtcdConfig {
        name: "another".into(),
        ..with(&etcd, USER, "geo-cdn/")
    };
    let at = put(&connected(another).await, "a/1", "z").await;
    let reported = next(&mut watch).await;
    assert_eq!(reported, commit(at, &[Change::put("a/1", "z")]));

    for (user, prefix, hint) in [
        (None, "geo-cdn/", "set etcd.credentials_file to its path"),
        (
            Some(("cdn", "wrong")),
            "geo-cdn/",
            "invalid user ID or password: correct etcd.credentials_file",
        ),
        (
            USER,
            "another/",
            "grant-permission ROLE --prefix=true readwrite \"another/\"",
        ),
    ] {
        let reported = startup_error(with(&etcd, user, prefix)).await;
        assert!(
            reported.contains(hint) && !reported.contains("secret"),
            "{reported}"
        );
    }
}

/// etcd's `jwt` tokens are invalidated by any change to users or roles.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs etcd and etcdctl")]
async fn purges_work_right_after_a_user_of_etcd_was_changed() {
    let binary = installed("etcd");
    let etcdctl = installed("etcdctl");
    let dir = tempfile::tempdir().unwrap();
    let [key, login] = ["jwt.key", "etcd-user"].map(|name| dir.path().join(name));
    fs::write(&key, "signs the tokens of this test").unwrap();
    fs::write(&login, "# for the control plane\ncdn:secret\n").unwrap();
    let tokens = format!("jwt,priv-key={},sign-method=HS256", key.display());
    let etcd = Etcd::start_with(&binary, &["--auth-token", &tokens])
        .await
        .unwrap();
    etcd.require_login(&etcdctl).await.unwrap();

    let origin = Origin::start().await.unwrap();
    let login = login.to_string_lossy().into_owned();
    let plan = Plan::new(1, &origin.url())
        .store(etcd.url())
        .control_setting("etcd", "credentials_file", login);
    let cluster = started(plan).await;
    cluster.settled().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    for user in ["one:x", "two:x"] {
        let add = ["--user", "root:r00t", "user", "add", user];
        etcd.ctl(&etcdctl, &add).await.unwrap();
        let request_body = json!({"site": "site", "all": true});
        let purged = call(control, Method::POST, "/v1/purges", None, &request_body).await;
        assert_eq!(purged.status, 200, "{}", purged.text());
        assert_eq!(purged.json().unwrap()["complete"], true);
    }
}

/// If etcd does not require the configured login, everything works, but the password protects nothing.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs etcd and etcdctl")]
async fn a_login_that_etcd_does_not_require_is_reported() {
    let binary = installed("etcd");
    let etcdctl = installed("etcdctl");
    let etcd = Etcd::start(&binary, 1).await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let login = dir.path().join("etcd-user");
    fs::write(&login, "cdn:secret\n").unwrap();
    let origin = Origin::start().await.unwrap();
    let login = login.to_string_lossy().into_owned();
    let plan = Plan::new(1, &origin.url())
        .store(etcd.url())
        .control_setting("etcd", "credentials_file", login);
    let cluster = started(plan).await;
    cluster.settled().await.unwrap();
    let control = cluster.control.as_ref().unwrap();
    let reported = control.log().matching("etcd's authentication is off");
    assert!(
        !reported.is_empty() && reported[0].contains("etcd.credentials_file"),
        "{reported:?}"
    );
    let purge = async || {
        let request_body = json!({"site": "site", "all": true});
        let purged = call(control, Method::POST, "/v1/purges", None, &request_body).await;
        assert_eq!(purged.status, 200, "{}", purged.text());
    };
    purge().await;
    etcd.require_login(&etcdctl).await.unwrap();
    purge().await;
}

/// A new process could not start, so the running one must not exit for a reload or an upgrade.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs etcd and etcdctl")]
async fn a_control_plane_keeps_running_if_etcd_would_reject_its_successor() {
    let binary = installed("etcd");
    let etcdctl = installed("etcdctl");
    let etcd = Etcd::start(&binary, 1).await.unwrap();
    let origin = Origin::start().await.unwrap();
    let mut plan = Plan::new(1, &origin.url());
    let settings = &mut plan.control_settings;
    settings.insert("store".into(), etcd.url().into());
    let mut cluster = started(plan).await;
    let control = cluster.control();
    etcd.require_login(&etcdctl).await.unwrap();

    control.process().signal_reload();
    eventually("the reload is refused", async || {
        let reported = control.log().matching("reload failed");
        let names_mend = |line: &String| line.contains("etcd.credentials_file");
        ensure!(
            reported.len() == 1 && reported.iter().all(names_mend),
            "{reported:?}"
        );
        Ok(())
    })
    .await
    .unwrap();
    let reported = format!("{:#}", control.upgrade().await.err().unwrap());
    assert!(reported.contains("etcd.credentials_file"), "{reported}");
    let sites = control.get_admin("/v1/sites").await.unwrap();
    assert_eq!(sites.status, 200, "{}", sites.text());
    eventually("/readyz names the setting", async || {
        let ready = control.get_admin("/readyz").await?;
        let reported = ready.text();
        ensure!(ready.status == 200 && reported.contains("etcd.credentials_file"));
        Ok(())
    })
    .await
    .unwrap();

    let login = control.config.with_extension("login");
    fs::write(&login, "cdn:secret\n").unwrap();
    let login = login.display().to_string();
    control
        .configure("etcd", "credentials_file", login)
        .unwrap();
    control.process().signal_reload();
    eventually("purges are accepted again", async || {
        let request_body = json!({"site": "site", "all": true});
        let purged = call(control, Method::POST, "/v1/purges", None, &request_body).await;
        ensure!(purged.status == 200, "{}", purged.text());
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs etcd")]
async fn etcd_without_its_json_gateway_is_rejected() {
    let binary = installed("etcd");
    let etcd = Etcd::start_with(&binary, &["--enable-grpc-gateway=false"])
        .await
        .unwrap();
    let reported = startup_error(config(&etcd, "geo-cdn/")).await;
    let hint = format!(
        "{} has no JSON gateway: start etcd with --enable-grpc-gateway=true",
        etcd.members()[0]
    );
    assert!(reported.contains(&hint), "{reported}");
}

/// Returns a client certificate without a common name, signed by the CA in `pem`, and its key.
fn nameless(pem: &Pem) -> (Vec<u8>, Vec<u8>) {
    let text = |file: &Path| fs::read_to_string(file).unwrap();
    let signer = rcgen::KeyPair::from_pem(&text(&pem.ca.with_extension("key"))).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_pem(&text(&pem.ca), signer).unwrap();
    let mut params = rcgen::CertificateParams::new(vec!["cdn".to_owned()]).unwrap();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth];
    let key = rcgen::KeyPair::generate().unwrap();
    let signed = params.signed_by(&key, &issuer).unwrap();
    (signed.pem().into_bytes(), key.serialize_pem().into_bytes())
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs etcd, openssl and etcdctl")]
async fn once_etcd_has_users_a_client_certificate_must_have_no_name() {
    let [binary, openssl, etcdctl] = ["etcd", "openssl", "etcdctl"].map(installed);
    let etcd = Etcd::start_over_tls(&binary, &openssl).await.unwrap();
    etcd.require_login(&etcdctl).await.unwrap();
    let pem = etcd.pem.as_ref().unwrap();
    let [ca, certificate, key] =
        [&pem.ca, &pem.certificate, &pem.key].map(|file| fs::read(file).unwrap());
    let with = |identity| EtcdConfig {
        tls: Some(TlsFiles {
            ca: Some(ca.clone()),
            identity: Some(identity),
        }),
        ..with(&etcd, USER, "geo-cdn/")
    };
    let reported = startup_error(with((certificate, key))).await;
    assert!(reported.contains("a common name (CN)"), "{reported}");
    let store = connected(with(nameless(pem))).await;
    put(&store, "a/1", "x").await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "external"), ignore = "needs etcd and openssl")]
async fn etcd_over_tls_requires_a_client_certificate() {
    let binary = installed("etcd");
    let openssl = installed("openssl");
    let etcd = Etcd::start_over_tls(&binary, &openssl).await.unwrap();
    let pem = etcd.pem.as_ref().unwrap();
    let [ca, certificate, key] =
        [&pem.ca, &pem.certificate, &pem.key].map(|file| fs::read(file).unwrap());
    let with = |ca: Option<&Vec<u8>>, identity: Option<(&Vec<u8>, &Vec<u8>)>| EtcdConfig {
        tls: Some(TlsFiles {
            ca: ca.cloned(),
            identity: identity.map(|(certificate, key)| (certificate.clone(), key.clone())),
        }),
        ..config(&etcd, "geo-cdn/")
    };
    let ours = Some((&certificate, &key));
    let store = connected(with(Some(&ca), ours)).await;
    let at = put(&store, "a/1", "x").await;
    let mut watch = store.watch("a/", at - 1).await.unwrap();
    let reported = next(&mut watch).await;
    assert_eq!(reported, commit(at, &[Change::put("a/1", "x")]));
    assert!(!store.is_unavailable());
    // Both sides reject other certificates. Each attempt lasts for the whole etcd startup timeout.
    let strangers = [
        (with(None, ours), "certificate"),
        // With TLS 1.3, the client finishes its handshake before it is rejected, so the alert may be lost with the
        // connection.
        (with(Some(&ca), None), "127.0.0.1"),
        (config(&etcd, "geo-cdn/"), ""),
    ];
    let tried = strangers.map(async |(config, reported)| {
        let error = startup_error(config).await;
        assert!(error.to_lowercase().contains(reported), "{error}");
    });
    futures_util::future::join_all(tried).await;
}
