//! Simulated machines. Isolated ones have their own network, host name and directories, in namespaces that disappear
//! with the processes that hold them. Otherwise each machine gets its own loopback address and ports.

use std::{
    fs,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::Stdio,
};

use anyhow::{Context, Result, anyhow, ensure};
use rustix::process::geteuid;
use tokio::process::Command;

use crate::nodes::process::{Process, eventually, free_port, run};

const UNSHARE: &str = "/usr/bin/unshare";
const NSENTER: &str = "/usr/bin/nsenter";

/// How machines are separated from each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Isolation {
    /// By loopback address and port.
    Loopback,
    /// By network, mount and UTS namespaces. Needs root and `ip`.
    Namespaces,
}

/// A machine.
pub struct Machine {
    /// Its host name.
    pub name: String,
    /// Its address, for the other machines.
    pub address: Ipv4Addr,
    /// Its files: `work` is the working directory of its commands, and `etc` and `lib` are its `/etc` and `/var/lib`.
    pub dir: PathBuf,
    /// The process that keeps its namespaces alive, or `None` if it shares those of the tests.
    holder: Option<Process>,
}

/// Several machines in one network.
pub struct Machines {
    /// The machines.
    pub all: Vec<Machine>,
    /// The process that keeps the virtual switch between the machines alive.
    _switch: Option<Process>,
}

impl Machines {
    /// Creates machines with these names, and their files in `dir`.
    ///
    /// # Errors
    ///
    /// Fails if the directories or the namespaces cannot be created.
    pub async fn start(names: &[&str], dir: &Path, isolation: Isolation) -> Result<Self> {
        let machines = (1..).zip(names).map(|(n, name)| {
            let dir = dir.join(name);
            for part in ["etc", "lib", "work"] {
                fs::create_dir_all(dir.join(part))?;
            }
            Ok(Machine {
                name: (*name).to_owned(),
                address: Ipv4Addr::new(127, 0, 0, n),
                dir,
                holder: None,
            })
        });
        let mut machines = Self {
            all: machines.collect::<Result<_>>()?,
            _switch: None,
        };
        if isolation == Isolation::Namespaces {
            machines.connect().await?;
        }
        Ok(machines)
    }

    /// Gives each machine its namespaces, and puts all on one switch.
    async fn connect(&mut self) -> Result<()> {
        ensure!(
            geteuid().is_root(),
            "this test needs root to create namespaces"
        );
        let bridge = "ip link add br0 type bridge && ip link set br0 up";
        let switch = hold("switch", &["--net"], bridge).await?;
        for (n, machine) in (1..).zip(&mut self.all) {
            for file in ["hosts", "nsswitch.conf", "passwd", "ld.so.cache"] {
                // Not every system has all of these files.
                let _ = fs::copy(
                    Path::new("/etc").join(file),
                    machine.dir.join("etc").join(file),
                );
            }
            let own = format!(
                "hostname {} && mount --bind '{1}/lib' /var/lib && mount --bind '{1}/etc' /etc",
                machine.name,
                machine.dir.display()
            );
            let holder = hold(&machine.name, &["--net", "--mount", "--uts"], &own).await?;
            let id = holder.id().context("the process has exited")?;
            machine.address = Ipv4Addr::new(10, 77, 0, n);
            let address = machine.address;
            for (at, line) in [
                (
                    &switch,
                    format!("ip link add port{n} type veth peer name eth0 netns {id}"),
                ),
                (&switch, format!("ip link set port{n} master br0 up")),
                (&holder, "ip link set lo up".to_owned()),
                (&holder, format!("ip addr add {address}/24 dev eth0")),
                (&holder, "ip link set eth0 up".to_owned()),
                (&holder, "ip route add default dev eth0".to_owned()),
            ] {
                let args = [&inside(at, &["-n", "--"])[..], &words(&line)].concat();
                let args: Vec<_> = args.iter().map(String::as_str).collect();
                let (status, output) = run(Path::new(NSENTER), &args, &[]).await?;
                ensure!(status.success(), "{line}: {output}");
            }
            machine.holder = Some(holder);
        }
        self._switch = Some(switch);
        Ok(())
    }
}

/// Creates namespaces of these kinds, runs `setup` in them, and returns an idle process that keeps them alive.
async fn hold(name: &str, kinds: &[&str], setup: &str) -> Result<Process> {
    let script = format!("{setup} && echo held && exec sleep 3600");
    let args = [kinds, &["sh", "-c", &script]].concat();
    let mut process = Process::start(name, Path::new(UNSHARE), &args, &[])?;
    let held = eventually("the namespaces exist", async || {
        match process.try_wait()? {
            Some(status) => Ok(Err(status)),
            None => {
                ensure!(!process.log().matching("held").is_empty());
                Ok(Ok(()))
            }
        }
    });
    match held.await? {
        Ok(()) => Ok(process),
        Err(status) => {
            process.wait().await?;
            Err(anyhow!("{name}: {status}: {:?}", process.log().tail(9)))
        }
    }
}

/// The arguments of `nsenter` for the namespaces of a process.
fn inside(holder: &Process, more: &[&str]) -> Vec<String> {
    let id = holder.id().unwrap_or_default();
    let target = ["-t".to_owned(), id.to_string()];
    let more = more.iter().map(|word| (*word).to_owned());
    target.into_iter().chain(more).collect()
}

impl Machine {
    /// Whether it has a network of its own, so that all of its ports are free.
    pub const fn is_isolated(&self) -> bool {
        self.holder.is_some()
    }

    /// The usual port of a listener, or a free one where the machines share their ports.
    pub fn port(&self, default_port: u16) -> u16 {
        match self.holder {
            Some(_) => default_port,
            None => free_port(),
        }
    }

    /// Returns the command line that runs a program on this machine.
    fn command(&self, program: &Path, args: &[String]) -> (&'static str, Vec<String>) {
        let work = self.dir.join("work").display().to_string();
        let (with, before) = match &self.holder {
            Some(holder) => {
                let directory = format!("--wd={work}");
                let before = inside(holder, &["-n", "-m", "-u", &directory, "--"]);
                (NSENTER, before)
            }
            None => {
                let line = ["-c", "cd \"$0\" && exec \"$@\"", &work];
                ("/bin/sh", line.map(str::to_owned).to_vec())
            }
        };
        let program = program.display().to_string();
        (with, [&before[..], &[program], args].concat())
    }

    /// Starts a program on this machine.
    ///
    /// # Errors
    ///
    /// Returns the I/O error.
    pub fn start(&self, program: &Path, args: &[String]) -> Result<Process> {
        let (with, args) = self.command(program, args);
        let args: Vec<_> = args.iter().map(String::as_str).collect();
        Process::start(&self.name, Path::new(with), &args, &[])
    }

    /// Runs a program there to its end. Returns what it wrote to standard output, and to standard error.
    ///
    /// # Errors
    ///
    /// Fails if the program does; the error includes its standard error output.
    pub async fn run(&self, program: &Path, args: &[String]) -> Result<(String, String)> {
        let (with, args) = self.command(program, args);
        run_program(Path::new(with), &args).await
    }
}

/// Runs a program to its end. Returns what it wrote to standard output, and to standard error.
///
/// # Errors
///
/// Fails if the program does; the error includes its standard error output.
pub async fn run_program(program: &Path, args: &[String]) -> Result<(String, String)> {
    let output = Command::new(program)
        .args(args)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output()
        .await?;
    let [out, err] =
        [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text).into_owned());
    ensure!(output.status.success(), "{}: {err}", output.status);
    Ok((out, err))
}

/// The words of a line, as arguments.
pub fn words(line: &str) -> Vec<String> {
    line.split_whitespace().map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn machines_reach_each_other_and_have_their_own_files() {
        let dir = tempfile::tempdir().unwrap();
        let machines = Machines::start(&["a", "b"], dir.path(), Isolation::Loopback)
            .await
            .unwrap();
        let [a, b] = &machines.all[..] else {
            unreachable!()
        };
        let sh = Path::new("/bin/sh");
        let line = |line: &str| vec!["-c".to_owned(), line.to_owned()];
        for machine in [a, b] {
            machine.run(sh, &line("echo x > file")).await.unwrap();
            assert!(machine.dir.join("work/file").exists());
            let (host, _) = machine
                .run(sh, &line("cat /proc/sys/kernel/hostname"))
                .await
                .unwrap();
            assert_eq!(host.trim() == machine.name, machine.is_isolated());
        }
        let failed = a.run(sh, &line("echo why >&2; exit 3")).await.unwrap_err();
        assert!(failed.to_string().contains("why"), "{failed}");
        let _server = b.start(sh, &line("echo up; exec sleep 60")).unwrap();
        assert_ne!(a.address, b.address);
    }
}
