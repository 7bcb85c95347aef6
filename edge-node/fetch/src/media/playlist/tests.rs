use super::*;

fn parse(text: &str) -> Playlist {
    let location = Location {
        uri: &Uri::from_static("/film/index?v=1"),
        host: "a.test",
    };
    fuzz_playlist(text.as_bytes());
    Playlist::parse(text, location).unwrap()
}

fn names<'a>(segments: impl IntoIterator<Item = &'a Segment>) -> String {
    let name = |segment: &Segment| match &segment.range {
        Some(range) => format!("{}:{range:?}", segment.target),
        None => segment.target.clone(),
    };
    Vec::from_iter(segments.into_iter().map(name)).join(" ")
}

fn start(playlist: &Playlist) -> String {
    let tracks = playlist.tracks.iter();
    names(tracks.flat_map(|track| {
        track
            .init
            .iter()
            .chain(&track.segments[track.start.clone()])
    }))
}

fn following(playlist: &Playlist, target: &str) -> String {
    names(playlist.following(&[path_fingerprint(target)]).flatten())
}

fn live(numbers: Range<u32>, more: &str) -> String {
    let mut text = format!(
        "#EXTM3U\n#EXT-X-TARGETDURATION:2\n#EXT-X-MEDIA-SEQUENCE:{}\n",
        numbers.start
    );
    for number in numbers {
        text += &format!("#EXTINF:1.96,\n{number}.ts\n");
    }
    text + more
}

#[test]
fn players_start_with_the_first_variant_and_its_default_audio() {
    let playlist = parse(
        "\u{feff}#EXTM3U\r\n\
         #EXT-X-MEDIA:TYPE=AUDIO,GROUP-ID=\"hi\",NAME=\"a\",DEFAULT=YES,URI=\"hi.m3u8\"\r\n\
         #EXT-X-MEDIA:TYPE=AUDIO,GROUP-ID=\"lo\",NAME=\"de\",URI=\"de.m3u8\"\r\n\
         #EXT-X-MEDIA:TYPE=AUDIO,GROUP-ID=\"lo\",NAME=\"en\",DEFAULT=YES,URI=\"en.m3u8\"\r\n\
         #EXT-X-STREAM-INF:BANDWIDTH=1,AUDIO=\"lo\"\r\n../1/a.m3u8\r\n\
         #EXT-X-STREAM-INF:BANDWIDTH=2,AUDIO=\"hi\"\r\nhttps://a.test/2.m3u8\r\n\
         #EXT-X-STREAM-INF:BANDWIDTH=3\r\n//other.test/3.m3u8\r\n",
    );
    assert_eq!(playlist.renditions, ["/film/en.m3u8", "/1/a.m3u8"]);
    assert_eq!(playlist.lifetime, None);
}

#[test]
fn a_film_starts_at_its_beginning_and_four_seconds_follow_a_segment() {
    let playlist = parse(&live(0..9, "#EXT-X-ENDLIST\n").replace('\n', " \r"));
    assert_eq!(playlist.lifetime, None);
    assert_eq!(start(&playlist), "/film/0.ts");
    assert_eq!(
        following(&playlist, "/film/3.ts?CMCD=a"),
        "/film/4.ts /film/5.ts"
    );
    assert_eq!(following(&playlist, "/film/8.ts"), "");
    assert_eq!(following(&playlist, "/other/3.ts"), "");
}

#[test]
fn a_byte_range_without_an_offset_follows_the_last() {
    let playlist = parse(
        "#EXTM3U\n#EXT-X-TARGETDURATION:4\n#EXT-X-PLAYLIST-TYPE:VOD\n#EXT-X-MAP:URI=\"a.mp4\",BYTERANGE=\"10@0\"\n\
         #EXTINF:4,\n#EXT-X-BYTERANGE:90@10\na.mp4\n#EXTINF:4,\n#EXT-X-BYTERANGE:50\na.mp4\n",
    );
    assert_eq!(start(&playlist), "/film/a.mp4:0..10 /film/a.mp4:10..100");
    assert_eq!(playlist.tracks[0].segments[1].range, Some(100..150));
}

#[test]
fn a_live_stream_starts_before_its_end() {
    let playlist = parse(&live(0..9, ""));
    assert_eq!(playlist.lifetime, Some(Duration::from_secs(1)));
    assert_eq!(start(&playlist), "/film/5.ts");

    let mut parts = "#EXT-X-PART-INF:PART-TARGET=0.2\n#EXT-X-GAP\n#EXTINF:2,\ngap.ts\n".to_owned();
    for number in 0..8 {
        let independent = if number % 4 == 0 {
            ",INDEPENDENT=YES"
        } else {
            ""
        };
        parts += &format!("#EXT-X-PART:DURATION=0.2,URI=\"p{number}.ts\"{independent}\n");
    }
    let playlist = parse(&live(0..2, &parts));
    assert_eq!(playlist.lifetime, Some(Duration::from_millis(200)));
    assert_eq!(
        start(&playlist),
        "/film/p4.ts /film/p5.ts /film/p6.ts /film/p7.ts"
    );
    assert_eq!(following(&playlist, "/film/p6.ts"), "/film/p7.ts");
    assert_eq!(following(&playlist, "/film/0.ts"), "/film/1.ts");
}

#[test]
fn a_playlist_beyond_the_limits_is_live_only_if_it_says_so() {
    let manifest = |kind| format!("<MPD type='{kind}'>{}</MPD>", "<S d='1'/>".repeat(120_000));
    for (text, is_live) in [
        (live(0..60_000, "#EXT-X-ENDLIST\n"), false),
        (live(0..60_000, ""), true),
        (manifest("static"), false),
        (manifest("dynamic"), true),
    ] {
        assert!(text.len() > PLAYLIST_BYTES_MAX);
        assert_eq!(parse(&text).lifetime.is_some(), is_live, "{}", &text[..20]);
    }
}

#[test]
fn dash_templates_are_expanded() {
    let playlist = parse(
        r#"<?xml version="1.0"?><MPD xmlns="urn:mpeg:dash:schema:mpd:2011" mediaPresentationDuration="P0Y0M0DT0H0M7.5S">
        <BaseURL>v/</BaseURL><Period>
        <AdaptationSet contentType="video">
          <SegmentTemplate timescale="10" duration="20" initialization="$RepresentationID$.mp4" media="$RepresentationID$-$Number%03d$.m4s"/>
          <Representation id="hi" bandwidth="3000000"/><Representation id="mid" bandwidth="900000"/><Representation id="lo" bandwidth="9"/>
        </AdaptationSet>
        <AdaptationSet><Representation mimeType="audio/mp4" bandwidth="64"><BaseURL>../a/</BaseURL>
          <SegmentTemplate media="$Bandwidth$$$$Time$.m4s"><SegmentTimeline><S t="7" d="3" r="1"/><S d="1"/></SegmentTimeline></SegmentTemplate>
        </Representation></AdaptationSet></Period></MPD>"#,
    );
    assert_eq!(
        start(&playlist),
        "/film/v/hi.mp4 /film/v/mid.mp4 /film/v/mid-001.m4s /film/v/lo.mp4 /film/a/64$7.m4s"
    );
    assert_eq!(
        following(&playlist, "/film/v/hi-003.m4s"),
        "/film/v/hi-004.m4s"
    );
    assert_eq!(
        following(&playlist, "/film/a/64$7.m4s"),
        "/film/a/64$10.m4s /film/a/64$13.m4s"
    );
}

#[test]
fn a_negative_repeat_count_lasts_until_the_next_run_or_the_end() {
    let playlist = parse(
        r#"<MPD mediaPresentationDuration="PT11S"><Period><AdaptationSet><Representation>
        <SegmentTemplate media="$Time$.m4s" presentationTimeOffset="100">
        <SegmentTimeline><S t="100" d="2" r="-1"/><S t="106" d="3" r="-1"/></SegmentTimeline>
        </SegmentTemplate></Representation></AdaptationSet></Period></MPD>"#,
    );
    assert_eq!(playlist.tracks[0].segments.len(), 5);
    assert_eq!(following(&playlist, "/film/106.m4s"), "/film/109.m4s");
}

#[test]
fn dash_lists_and_single_files_are_read() {
    let manifest = |segments: &str| {
        format!(
            r#"<MPD><Period><AdaptationSet mimeType="video/mp4"><Representation><BaseURL>a.mp4</BaseURL>{segments}
            </Representation></AdaptationSet></Period></MPD>"#
        )
    };
    for (segments, expected) in [
        (
            r#"<SegmentBase indexRange="10-19"><Initialization range="0-9"/></SegmentBase>"#,
            "/film/a.mp4:0..10 /film/a.mp4:10..20",
        ),
        (
            r#"<SegmentList><SegmentURL mediaRange="5-9"/></SegmentList>"#,
            "/film/a.mp4:5..10",
        ),
        (
            r#"<SegmentList><Initialization sourceURL="i.mp4"/><SegmentURL media="1.m4s"/></SegmentList>"#,
            "/film/i.mp4 /film/1.m4s",
        ),
    ] {
        assert_eq!(start(&parse(&manifest(segments))), expected);
    }
}

#[test]
fn a_live_manifest_has_no_segments_that_may_not_exist_yet() {
    let playlist = parse(
        r#"<MPD type="dynamic" minimumUpdatePeriod="PT4S" mediaPresentationDuration="PT1H"><Period><AdaptationSet>
        <SegmentTemplate duration="2" media="$Number$.m4s"/><Representation/></AdaptationSet></Period></MPD>"#,
    );
    assert_eq!(playlist.lifetime, Some(Duration::from_secs(2)));
    assert_eq!(playlist.tracks[0].segments, []);
}

#[test]
fn a_short_text_cannot_exhaust_memory_or_stack() {
    let endless = parse(
        r#"<MPD><Period><AdaptationSet><Representation><SegmentTemplate media="$Number%0999999999d$.m4s">
        <SegmentTimeline><S d="1" r="18446744073709551615"/></SegmentTimeline></SegmentTemplate></Representation></AdaptationSet></Period></MPD>"#,
    );
    assert_eq!(endless.tracks[0].segments.len(), SEGMENTS_MAX);
    for level in ["<a>", "<a b='/>'>", "<a><!-- </a> -->", "<a><!--></a>-->"] {
        fuzz_playlist(format!("<MPD>{}", level.repeat(50_000)).as_bytes());
    }
}

#[test]
fn a_playlist_that_is_unfinished_or_left_from_a_broadcast_can_change() {
    let ended = live(7..9, "#EXT-X-ENDLIST");
    for text in [
        "",
        "#EXT",
        "#EXTM3U\n",
        "#EXTM3U\n#EXTINF:-1,\ntv.ts",
        "<MPD type=\"sta",
        &ended,
    ] {
        assert_eq!(parse(text).lifetime, Some(LIFETIME_MAX), "{text}");
    }
    assert_eq!(start(&parse("#EXTM3U\n#EXTINF:-1,\ntv.ts")), "");
}

#[test]
fn a_manifest_with_too_many_attributes_is_not_parsed_but_keeps_its_lifetime() {
    for (name, count, tracks) in [
        ("a", 200, 1),
        ("a", 300, 0),
        ("a", 40_000, 0),
        ("xmlns:a", 20, 1),
        ("xmlns:a", 40, 0),
    ] {
        let attributes = Vec::from_iter((0..count).map(|n| format!("{name}{n}='=='"))).join(" ");
        for kind in ["static", "dynamic"] {
            let playlist = parse(&format!(
                "<MPD type='{kind}'><Period {attributes}><AdaptationSet><SegmentTemplate media='a.m4s'/>
                <Representation/></AdaptationSet></Period></MPD>"
            ));
            assert_eq!(playlist.tracks.len(), tracks, "{count} of {name}");
            assert_eq!(playlist.lifetime.is_none(), kind == "static");
        }
    }
}
