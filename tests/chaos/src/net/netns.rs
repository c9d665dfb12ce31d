//! One network namespace per node, all connected to a bridge.

use std::fs::File;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::sync::mpsc;

use anyhow::{Context, Result, anyhow};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio::sync::oneshot;

use crate::host::cleanup::RunTag;
use crate::host::command::run;

/// A closure to run inside a namespace.
type NamespaceTask = Box<dyn FnOnce() + Send>;

/// The capacity of a namespace's job queue. Jobs take microseconds, but all clients may connect at once.
const QUEUED_TASKS_MAX: usize = 1024;

/// The /24 subnet of a run. It is derived from the pid, so that concurrent runs are unlikely to conflict.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Subnet {
    second_octet: u8,
    third_octet: u8,
}

impl Subnet {
    pub fn for_this_process() -> Self {
        let pid = std::process::id();
        let byte = |number: u32| u8::try_from(number).unwrap_or(0);
        Self { second_octet: byte(200 + pid / 250 % 50), third_octet: byte(pid % 250) }
    }

    /// Returns the address of `node`.
    pub fn node(self, node: u64) -> Ipv4Addr {
        Ipv4Addr::new(10, self.second_octet, self.third_octet, u8::try_from(node).unwrap_or(0))
    }

    /// Returns the address of the bridge, which is the source address of all clients.
    pub fn clients(self) -> Ipv4Addr {
        Ipv4Addr::new(10, self.second_octet, self.third_octet, 254)
    }

    /// Returns the id of the node with this address, or `CLIENTS` for the bridge.
    pub fn node_at(self, address: Ipv4Addr) -> u64 {
        let [.., last] = address.octets();
        if last == 254 { super::CLIENTS } else { u64::from(last) }
    }
}

/// A network namespace, with a thread inside it that creates sockets on request.
#[derive(Clone, Debug)]
pub(crate) struct NetNamespace {
    name: String,
    jobs: mpsc::SyncSender<NamespaceTask>,
}

impl NetNamespace {
    /// Creates the namespace of `node` and connects it to the bridge with a veth pair.
    pub async fn create(tag: &RunTag, subnet: Subnet, node: u64) -> Result<Self> {
        let name = tag.node_name(node);
        let host_veth = format!("{name}v");
        let address = format!("{}/24", subnet.node(node));
        run(&["ip", "netns", "add", &name]).await?;
        run(&["ip", "link", "add", &host_veth, "type", "veth", "peer", "name", "eth0", "netns", &name])
            .await?;
        run(&["ip", "link", "set", &host_veth, "master", &bridge_name(tag), "up"]).await?;
        run(&["ip", "-n", &name, "addr", "add", &address, "dev", "eth0"]).await?;
        run(&["ip", "-n", &name, "link", "set", "eth0", "up"]).await?;
        run(&["ip", "-n", &name, "link", "set", "lo", "up"]).await?;
        let jobs = spawn_namespace_thread(&name)?;
        Ok(Self { name, jobs })
    }

    /// Returns the namespace's path under `/run/netns`.
    pub fn file(&self) -> PathBuf {
        PathBuf::from("/run/netns").join(&self.name)
    }

    /// Runs `job` on the namespace's thread. A socket created there stays in the namespace, whichever thread
    /// uses it later.
    pub async fn run_inside<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> Result<T> {
        let (sender, receiver) = oneshot::channel();
        let job = Box::new(move || drop(sender.send(job())));
        self.jobs
            .try_send(job)
            .map_err(|_| anyhow!("the thread in namespace {} is overloaded or has exited", self.name))?;
        receiver.await.with_context(|| format!("a job in namespace {} was dropped", self.name))
    }
}

/// Creates the bridge that connects all namespaces. Clients use the bridge's address.
pub(crate) async fn create_bridge(tag: &RunTag, subnet: Subnet) -> Result<()> {
    let name = bridge_name(tag);
    run(&["ip", "link", "add", &name, "type", "bridge"]).await?;
    run(&["ip", "addr", "add", &format!("{}/24", subnet.clients()), "dev", &name]).await?;
    run(&["ip", "link", "set", &name, "up"]).await.map(drop)
}

fn bridge_name(tag: &RunTag) -> String {
    format!("{}b", tag.as_str())
}

/// Spawns a thread that enters the namespace and runs jobs until all senders are dropped.
fn spawn_namespace_thread(name: &str) -> Result<mpsc::SyncSender<NamespaceTask>> {
    let path = PathBuf::from("/run/netns").join(name);
    let file = File::open(&path).with_context(|| format!("cannot open {}", path.display()))?;
    let (sender, jobs) = mpsc::sync_channel::<NamespaceTask>(QUEUED_TASKS_MAX);
    let (entered, receiver) = mpsc::sync_channel(1);
    let work = move || {
        let moved = move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network));
        if entered.send(moved).is_ok() && moved.is_ok() {
            jobs.into_iter().for_each(|job| job());
        }
    };
    std::thread::Builder::new().name(name.to_owned()).spawn(work).context("cannot start a thread")?;
    receiver
        .recv()
        .context("the namespace thread exited")?
        .with_context(|| format!("cannot enter namespace {name}"))?;
    Ok(sender)
}
