//! Reading a configuration takes memory and time linear in the length of the file, whatever the file contains.
//! The test counts the bytes that are allocated at the same time, and the sum of all allocations.

#![expect(unsafe_code, reason = "an allocator that counts the bytes of each allocation")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use fly_toml::{Format, Loaded, MAX_BYTES};
use skein_app_config as config;

/// The maximum number of bytes that are allocated at the same time, for each byte of the file. The TOML parser
/// needs the most: it allocates a table of 1,100 bytes for each part of a dotted key.
fn max_held_per_byte(format: Format) -> usize {
    match format {
        Format::Toml => 600,
        Format::Json | Format::Yaml => 100,
    }
}

/// The maximum sum of all allocations, for each byte of the file.
const MAX_ALLOCATED_PER_BYTE: usize = 1200;
/// The number of bytes that reading may allocate in addition, independent of the length of the file.
const FIXED_BYTES: usize = 256 << 10;

/// The system allocator, with counters.
struct CountingAllocator;

/// Number of bytes that are allocated now.
static HELD: AtomicUsize = AtomicUsize::new(0);
/// The maximum of [`HELD`] since the last reset.
static PEAK: AtomicUsize = AtomicUsize::new(0);
/// The sum of all allocations in bytes.
static ALLOCATED: AtomicUsize = AtomicUsize::new(0);

// SAFETY: every call is passed to the system allocator unchanged.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let held = HELD.fetch_add(layout.size(), Relaxed) + layout.size();
        PEAK.fetch_max(held, Relaxed);
        ALLOCATED.fetch_add(layout.size(), Relaxed);
        // SAFETY: the caller upholds the contract of this method, which is the contract of the called one.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        HELD.fetch_sub(layout.size(), Relaxed);
        // SAFETY: the caller upholds the contract of this method, which is the contract of the called one.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

/// Runs `work`. Returns the maximum number of bytes that it held at the same time, the sum of its allocations,
/// and its result.
fn measure<T>(work: impl FnOnce() -> T) -> (usize, usize, T) {
    let held_before = HELD.load(Relaxed);
    let allocated = ALLOCATED.load(Relaxed);
    PEAK.store(held_before, Relaxed);
    let result = work();
    (PEAK.load(Relaxed) - held_before, ALLOCATED.load(Relaxed) - allocated, result)
}

/// Loads a configuration and renders its diagnostics. If it is valid, also creates the configuration of a Machine.
fn read(text: &str, format: Format) -> Loaded {
    let loaded = config::load(text, format);
    drop(fly_toml::render("fly.toml", text, &loaded.diagnostics));
    if let Some(config) = &loaded.config {
        drop(config::machine_config(config, config.default_group()));
    }
    loaded
}

/// Repeats `unit` between `start` and `end`, up to `length` bytes in total.
fn repeated(length: usize, start: &str, unit: &str, end: &str) -> String {
    let count = (length - start.len() - end.len()) / unit.len();
    format!("{start}{}{end}", unit.repeat(count))
}

/// Configurations of up to `length` bytes that need much memory or time: name, format and text.
fn worst_cases(length: usize) -> Vec<(&'static str, Format, String)> {
    let fill = |start: &str, unit: &str, end: &str| repeated(length, start, unit, end);
    let numbered = |start: &str, line: &dyn Fn(usize) -> String| {
        let mut text = start.to_owned();
        for index in 0.. {
            let line = line(index);
            if text.len() + line.len() > length {
                break;
            }
            text.push_str(&line);
        }
        text
    };
    let laughs = numbered("a0: &a0 [lol]\n", &|i| {
        format!("a{}: &a{} [{}*a{i}]\n", i + 1, i + 1, format!("*a{i}, ").repeat(8))
    });
    use Format::{Json, Toml, Yaml};
    vec![
        (
            "ports",
            Toml,
            numbered("[[services]]\n", &|i| format!("[[services.ports]]\nport = {}\n", i % 65_535 + 1)),
        ),
        ("ports in a list", Toml, fill("[[services]]\nports = [", "{port=80},", "]\n")),
        ("services", Toml, fill("", "[[services]]\na=1\n", "")),
        ("keys", Toml, numbered("", &|i| format!("k{i}=1\n"))),
        ("keys of env", Toml, numbered("[env]\n", &|i| format!("k{i}=1\n"))),
        ("groups", Toml, numbered("[processes]\n", &|i| format!("g{i}=\"\"\n"))),
        ("unknown groups", Toml, fill("[http_service]\nprocesses = [", "\"b\",", "]\n")),
        ("words of a command", Toml, fill("[processes]\napp = \"", "a ", "\"\n")),
        ("a string", Toml, fill("app = \"", "x", "\"\n")),
        ("empty tables", Toml, fill("user_data = [", "{},", "]\n")),
        ("empty lists", Toml, fill("user_data = [", "[],", "]\n")),
        ("numbers", Toml, fill("user_data = [", "1,", "]\n")),
        ("empty strings", Toml, fill("user_data = [", "\"\",", "]\n")),
        ("open lists", Toml, fill("a = ", "[", "")),
        ("dotted key", Toml, fill("", "a.", "a = 1")),
        ("headers", Toml, numbered("", &|i| format!("[k{i}]\n"))),
        ("lists of tables", Toml, fill("", "[[a]]\n", "")),
        ("tables of dotted keys", Toml, fill("a = [", "{a.a.a.a.a.a=1},", "]\n")),
        ("one-key tables", Toml, fill("a = [", "{a=1},", "]\n")),
        ("two-key tables", Toml, fill("a = [", "{a=1,b=1},", "]\n")),
        ("nested tables", Toml, fill("a = [", "{a={a={a={}}}},", "]\n")),
        ("one-key sections", Toml, fill("", "[[a]]\na=1\n", "")),
        ("sub sections", Toml, fill("", "[[a]]\n[a.b]\n", "")),
        ("broken lines", Toml, fill("", "=\n", "")),
        ("quotes", Toml, fill("", "a=\"\n", "")),
        ("lines", Toml, fill("", "\n", "")),
        ("open lists", Json, fill("", "[", "")),
        ("empty tables", Json, fill("{\"user_data\":[", "{},", "{}]}")),
        ("empty lists", Json, fill("{\"user_data\":[", "[],", "[]]}")),
        ("numbers", Json, fill("{\"user_data\":[", "1,", "1]}")),
        ("keys", Json, numbered("{\"a\":1", &|i| format!(",\"{i}\":1"))),
        ("the same key", Json, fill("{", "\"a\":1,", "\"a\":1}")),
        ("ports", Json, fill("{\"services\":[{\"ports\":[", "{\"port\":80},", "{}]}]}")),
        ("empty items", Yaml, fill("user_data:\n", "-\n", "")),
        ("empty tables", Yaml, fill("user_data: [", "{},", "]\n")),
        ("numbers", Yaml, fill("user_data: [", "1,", "]\n")),
        ("open lists", Yaml, fill("", "[", "")),
        ("keys", Yaml, numbered("", &|i| format!("k{i}: 1\n"))),
        ("billion laughs", Yaml, laughs),
        ("aliases", Yaml, fill("a: &a [1, 2, 3, 4, 5, 6, 7, 8]\nuser_data: [", "*a,", "]\n")),
        (
            "aliases of a string",
            Yaml,
            fill("a: &a xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx\nuser_data: [", "*a,", "]\n"),
        ),
        ("merges", Yaml, fill("a: &a {x: 1, y: 2, z: 3}\nuser_data:\n", "- <<: *a\n", "")),
        ("anchors", Yaml, numbered("user_data:\n", &|i| format!("- &a{i} x\n"))),
        ("documents", Yaml, fill("", "---\n", "")),
        ("other characters", Yaml, fill("", "ü", "")),
    ]
}

/// This file has a single test, because the counters cover the whole process.
#[test]
fn memory_and_work_are_linear_in_the_length_of_the_file() {
    let mut cases: Vec<_> = [MAX_BYTES / 64, MAX_BYTES / 8].into_iter().flat_map(worst_cases).collect();
    let full_length_cases = ["ports in a list", "tables of dotted keys", "billion laughs"];
    cases.extend(worst_cases(MAX_BYTES).into_iter().filter(|(name, _, _)| full_length_cases.contains(name)));
    for (name, format, text) in cases {
        let length = text.len();
        assert!(length <= MAX_BYTES, "{format:?} {name}");
        let (held, allocated, _) = measure(|| read(&text, format));
        assert!(
            held <= max_held_per_byte(format) * length + FIXED_BYTES,
            "{format:?} {name}: {held} bytes held for {length}"
        );
        assert!(
            allocated <= MAX_ALLOCATED_PER_BYTE * length + FIXED_BYTES,
            "{format:?} {name}: {allocated} bytes allocated for {length}"
        );
    }

    // A file above the limit is rejected before it is parsed: here 100 MiB of text, and a million ports.
    let mut ports = String::from("[[services]]\n");
    (0..1_000_000).for_each(|port| ports.push_str(&format!("[[services.ports]]\nport = {port}\n")));
    for text in ["a".repeat(100 << 20), ports] {
        for format in [Format::Toml, Format::Json, Format::Yaml] {
            let (held, _, loaded) = measure(|| read(&text, format));
            let diagnostics: Vec<String> = loaded.diagnostics.iter().map(ToString::to_string).collect();
            let expected =
                format!("the file has more than {MAX_BYTES} bytes, the maximum for a configuration");
            assert!(diagnostics.len() == 1 && diagnostics[0].contains(&expected), "{diagnostics:?}");
            assert!(held <= FIXED_BYTES, "{format:?}: {held} bytes held for {}", text.len());
        }
    }
}
