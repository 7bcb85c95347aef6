//! The memory of the machine, and of the control group (cgroup) that limits this process.

use std::{fs, os::unix::fs::FileExt as _, path::Path};

/// The cgroup hierarchies of version 2 and version 1: the controller's name in `/proc/self/cgroup`, the mount point, and
/// the files with a limit and the usage. Above `memory.high`, the kernel slows a process down almost to a halt.
const HIERARCHIES: [[&str; 4]; 3] = [
    ["", "sys/fs/cgroup", "memory.high", "memory.current"],
    ["", "sys/fs/cgroup", "memory.max", "memory.current"],
    [
        "memory",
        "sys/fs/cgroup/memory",
        "memory.limit_in_bytes",
        "memory.usage_in_bytes",
    ],
];

/// The length of the prefix by which a constant is recognised in the program's file.
const COMPARED_BYTES: usize = 1024;

/// Returns the memory that this process may use, in bytes, or `None` if the system does not report it. Blocks briefly.
pub fn total_bytes() -> Option<u64> {
    let machine = number(&read("/proc/meminfo"), "MemTotal:")? * 1024;
    let [limit, ..] = cgroup();
    Some(machine.min(limit.trim().parse().unwrap_or(u64::MAX)))
}

/// Returns the text of the limit, the usage and the statistics of the cgroup with the lowest memory limit, among this
/// process's own and those above it. They are empty if there is no limit. Blocks briefly.
pub fn cgroup() -> [String; 3] {
    cgroup_below(Path::new("/"))
}

fn cgroup_below(root: &Path) -> [String; 3] {
    let own = read(root.join("proc/self/cgroup"));
    let mut limited = Vec::new();
    for [controller, mount, limit, usage] in HIERARCHIES {
        let path = own.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
            (controllers.split(',').any(|one| one == controller)).then_some(path)
        });
        // A container may see only its own group, at the mount point.
        for group in Path::new(path.unwrap_or_default()).ancestors() {
            let files =
                [limit, usage, "memory.stat"].map(|file| root.join(mount).join(group).join(file));
            if let Ok(bytes) = read(&files[0]).trim().parse::<u64>() {
                limited.push((bytes, files));
            }
        }
    }
    let lowest = limited.into_iter().min();
    lowest.map_or_else(Default::default, |(_, files)| files.map(read))
}

/// Reads constant `data` of this program from its file, or returns `None` if that is not possible. Read directly, all of
/// it would stay resident. Blocks.
pub fn read_constant(data: &'static [u8]) -> Option<Vec<u8>> {
    let address = data.as_ptr().addr() as u64;
    let hex = |text| u64::from_str_radix(text, 16).ok();
    let maps = read("/proc/self/maps");
    let offset = maps.lines().find_map(|line| {
        let mut fields = line.split([' ', '-']);
        let start = hex(fields.next()?)?;
        let end = hex(fields.next()?)?;
        let offset = hex(line.split(' ').nth(2)?)?;
        (start..end)
            .contains(&address)
            .then(|| offset + address - start)
    })?;
    let file = fs::File::open("/proc/self/exe").ok()?;
    let mut copy = vec![0; data.len()];
    file.read_exact_at(&mut copy, offset).ok()?;
    // The file is another one if an emulator or the dynamic loader started the program.
    copy.starts_with(&data[..data.len().min(COMPARED_BYTES)])
        .then_some(copy)
}

/// Returns the text of a system file; empty if it does not exist.
pub fn read(path: impl AsRef<Path>) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// Returns the number after `name` in a list with one entry per line.
pub fn number(list: &str, name: &str) -> Option<u64> {
    let mut words = list.lines().map(str::split_whitespace);
    words.find_map(|mut line| (line.next() == Some(name)).then(|| line.next()?.parse().ok())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_constant_is_read_from_the_program_file() {
        let data = include_bytes!("memory.rs");
        assert_eq!(read_constant(data).unwrap(), data);
        assert_eq!(read_constant(vec![7; 100].leak()), None);
    }

    #[test]
    fn the_lowest_limit_above_the_process_counts() {
        let v1 = "memory/a/memory.limit_in_bytes";
        for (own, files, expected) in [
            ("0::/\n", &[("memory.max", "5")][..], "5"),
            (
                "0::/a/b\n",
                &[("a/b/memory.max", "max"), ("a/memory.max", "7")],
                "7",
            ),
            (
                "0::/a/b\n",
                &[("a/b/memory.max", "30"), ("a/memory.max", "200")],
                "30",
            ),
            ("0::/\n", &[("memory.max", "5"), ("memory.high", "4")], "4"),
            ("0::/a\n", &[("other/memory.max", "7")], ""),
            ("5:cpu:/x\n4:memory:/a\n0::/\n", &[(v1, "9")], "9"),
            (
                "4:memory:/docker/a\n",
                &[("memory/memory.limit_in_bytes", "8")],
                "8",
            ),
        ] {
            let root = tempfile::tempdir().unwrap();
            let write = |path: &str, text: &str| {
                let path = root.path().join(path);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, text).unwrap();
            };
            write("proc/self/cgroup", own);
            for (file, text) in files {
                write(&format!("sys/fs/cgroup/{file}"), text);
            }
            assert_eq!(cgroup_below(root.path())[0], expected, "{own} {files:?}");
        }
    }
}
