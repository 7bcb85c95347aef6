//! Tests of certificates in a store that two control planes share.

use certificate::authority::Authority;

use super::*;

fn secret(text: &str) -> ClusterSecret {
    ClusterSecret::from_bytes(text.as_bytes()).unwrap()
}

async fn opened(store: &Store, text: &str) -> (Certificates, tokio::task::JoinHandle<()>) {
    let opened = Certificates::open(store.clone(), secret(text), Clock::system()).await;
    let opened = opened.unwrap();
    (opened.clone(), runtime::spawn(opened.run()))
}

fn certificate(name: &str) -> Certificate {
    let now = Clock::system().now();
    let authority = Authority::generate("Test", now);
    authority.issue(&[name.to_owned()], now).unwrap()
}

async fn put(
    certificates: &Certificates,
    id: &str,
    name: &str,
    expected: Precondition,
) -> Result<u64, CertificatesError> {
    let fresh = vec![(id.to_owned(), Some(certificate(name)))];
    let change = certificates.change(fresh, "x", Some(&expected), Vec::new(), None);
    change.await
}

#[tokio::test]
async fn control_planes_see_each_others_concurrent_changes() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::embedded(&dir.path().join("store")).unwrap();
    let (one, _keeping) = opened(&store, "0123456789abcdef").await;
    let (two, _keeping) = opened(&store, "0123456789abcdef").await;
    let (a, b) = tokio::join!(
        put(&one, "a", "a.test", Precondition::Anything),
        put(&two, "b", "b.test", Precondition::Anything),
    );
    let a = a.unwrap();
    let b = b.unwrap();
    assert_ne!(a, b);
    assert!(wait_until(one.subscribe(), |now| now.version() == a.max(b)).await);
    assert!(wait_until(two.subscribe(), |now| now.len() == 2).await);
    let held = two.snapshot().get("a").unwrap().clone();
    assert_eq!(
        (held.version, &*held.names),
        (a, &["a.test".to_owned()][..])
    );
    assert_eq!(two.decrypt("a", &held).unwrap().names(), ["a.test"]);
    assert!(!held.key.contains("PRIVATE"));

    let outdated = put(&one, "a", "a.test", Precondition::Versions(vec![a + 1])).await;
    let id = "a".to_owned();
    assert_eq!(
        outdated,
        Err(CertificatesError::Outdated { id, version: a })
    );
    let known = put(&one, "a", "a.test", Precondition::Absent).await;
    assert!(known.is_err());
    let newer = put(&one, "a", "a.test", Precondition::Versions(vec![a])).await;
    assert!(newer.unwrap() > b.max(a));
    let gone = vec![("b".to_owned(), None)];
    let gone = one.change(gone, "x", Some(&Precondition::Present), Vec::new(), None);
    gone.await.unwrap();
    assert!(wait_until(two.subscribe(), |now| now.get("b").is_none()).await);
}

#[tokio::test]
async fn the_error_names_a_key_encrypted_with_another_secret() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::embedded(&dir.path().join("store")).unwrap();
    let (one, _keeping) = opened(&store, "0123456789abcdef").await;
    put(&one, "a", "a.test", Precondition::Absent)
        .await
        .unwrap();
    let (other, _keeping) = opened(&store, "fedcba9876543210").await;
    let held = other.snapshot().get("a").unwrap().clone();
    let refused = other.decrypt("a", &held).unwrap_err().to_string();
    assert!(refused.contains("certificates/now/a"), "{refused}");
    assert!(refused.contains("another cluster secret"), "{refused}");
}
