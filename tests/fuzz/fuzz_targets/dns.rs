//! Fuzzes the name server's parser.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| harness::hostile::dns(data));
