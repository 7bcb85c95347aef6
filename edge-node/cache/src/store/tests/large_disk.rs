//! Disks with more segments than are kept open.

use super::{super::segment::OPEN_FILES_MAX, *};

const TB: u64 = 1_000_000_000_000;
/// More than the process may have open, with the usual limit.
const SEGMENTS: u32 = 1_100;

/// Writes segments with one object each, as [`put`] would with the segment's number as key and seed.
fn write_segments(dir: &Path) {
    fs::create_dir(segments_dir(dir)).unwrap();
    for id in 1..=SEGMENTS {
        let body = bytes_of(id.into(), 100);
        let meta = blake3::hash(&body);
        let mut entry = Entry::new(Kind::Object, key(id.into()), id.into(), 0);
        entry.len = u32::try_from(record_len(32, body.len())).unwrap();
        let mut record = Vec::new();
        encode_record(&entry, meta.as_bytes(), &body, &mut record);
        let segment = Segment::create(&segments_dir(dir), id).unwrap();
        segment.write(0, &record).unwrap();
    }
}

#[tokio::test]
async fn a_large_budget_keeps_all_segments_with_few_open_files() {
    let dir = tempfile::tempdir().unwrap();
    write_segments(dir.path());
    let store = open(dir.path(), 100 * TB);
    put(&store, 0, 0, 100).await.unwrap();
    for n in 0..=u64::from(SEGMENTS) {
        assert_eq!(get(&store, n).await.unwrap(), Some(small(n, 100)), "{n}");
    }
    let segments = store.shared.segments();
    let open = segments.values().filter(|segment| segment.is_open());
    assert_eq!(open.count(), OPEN_FILES_MAX + 1);
}

#[tokio::test]
async fn objects_in_closed_files_are_dropped_at_once_with_their_directory() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("disk");
    fs::create_dir(&dir).unwrap();
    write_segments(&dir);
    let store = open(&dir, 100 * TB);
    let mut recreations = store.recreations();
    fs::rename(&dir, parent.path().join("elsewhere")).unwrap();
    recreations.wait_for(|count| *count > 0).await.unwrap();
    for n in 1..=u64::from(SEGMENTS) - OPEN_FILES_MAX as u64 {
        assert_eq!(get(&store, n).await.unwrap(), None, "{n}");
    }
}
