//! Guests that report to an observer outside of the cluster, ten times a second. It shares no code with the product.

use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use blixard_lab::QUICK_BOOT;

use crate::cluster::Cluster;
use crate::program::{GUEST_TIMEOUT, eventually_within};

/// Address at which the observer listens. The routers of all test clusters let their guests reach it.
pub(crate) const OBSERVER: &str = "127.0.0.1:7777";

/// The guest continues the counter on its disks. It uses no programs in its loop, which would be slow under emulation.
const SCRIPT: &str = r#"load-volumes
(
    disks=/dev/vda
    [ "$name" != db ] || { until [ -e /dev/sda ]; do sleep 0.1; done; disks="/dev/vda /dev/sda"; }
    for cache in /sys/block/vda/cache_type /sys/class/scsi_disk/*/cache_type; do echo 'write through' >$cache; done
    found=$(for disk in $disks; do echo $(($(head -c 16 $disk | tr -d '\0\n')+0)); done)
    echo $name $found
    set -- $found
    count=$1
    mkfifo /run/never
    while :; do
        count=$((count + 1))
        for disk in $disks; do printf '%15d\n' $count >$disk; done
        echo $count
        read -t 0.1 <>/run/never
    done
) | nc 10.0.2.2 7777 &
"#;

/// One boot of a guest.
#[derive(Debug, Clone)]
pub(crate) struct Boot {
    pub(crate) vm: String,
    pub(crate) host: usize,
    /// Counters that it has found on its disks, and the last one that it has written.
    pub(crate) found: Vec<u64>,
    pub(crate) count: u64,
    pub(crate) first_at: Instant,
    pub(crate) last_at: Instant,
    pub(crate) gap_max: Duration,
}

#[derive(Clone, Default)]
pub(crate) struct Observer(Arc<Mutex<Vec<Boot>>>);

impl Observer {
    /// Listens on the loopback of each host, which no cut affects, and imports the image `beat`.
    pub(crate) fn start(cluster: &Cluster) -> Self {
        Self::with_script(cluster, SCRIPT)
    }

    /// Starts like [`Self::start`], but the guests run another script with reports of the same form.
    pub(crate) fn with_script(cluster: &Cluster, script: &str) -> Self {
        cluster.import_with_files("beat", QUICK_BOOT, &[("etc/rc.local", script.as_bytes())]);

        let observer = Self::default();
        (1..=cluster.size()).for_each(|host| observer.listen(cluster, host));
        observer
    }

    /// Listens on the present host of a node.
    pub(crate) fn listen(&self, cluster: &Cluster, host: usize) {
        let listener = cluster.on_host(host, || TcpListener::bind("127.0.0.1:7777").unwrap());
        let observer = self.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let observer = observer.clone();
                std::thread::spawn(move || {
                    observer.follow(host, BufReader::new(stream).lines().map_while(Result::ok))
                });
            }
        });
    }

    fn boots(&self) -> MutexGuard<'_, Vec<Boot>> {
        self.0.lock().unwrap()
    }

    fn follow(&self, host: usize, mut lines: impl Iterator<Item = String>) {
        let (Some(first), now) = (lines.next(), Instant::now()) else {
            return;
        };
        let mut words = first.split(' ');
        let vm = words.next().unwrap().to_owned();
        let found = words.map(|word| word.parse().unwrap()).collect();
        let position = {
            let mut boots = self.boots();
            boots.push(Boot {
                vm,
                host,
                found,
                count: 0,
                first_at: now,
                last_at: now,
                gap_max: Duration::ZERO,
            });
            boots.len() - 1
        };
        for line in lines {
            let boot = &mut self.boots()[position];
            let now = Instant::now();
            boot.gap_max = boot.gap_max.max(now - boot.last_at);
            boot.count = line.parse().unwrap_or(boot.count);
            boot.last_at = now;
        }
    }

    /// Returns the boots of a VM. Fails if one has executed after the next had begun, or has found disks of two instants.
    #[track_caller]
    pub(crate) fn boots_of(&self, vm: &str) -> Vec<Boot> {
        let boots: Vec<Boot> = self
            .boots()
            .iter()
            .filter(|boot| boot.vm == vm)
            .cloned()
            .collect();
        for pair in boots.windows(2) {
            assert!(
                pair[0].last_at < pair[1].first_at,
                "{vm} has run twice: {pair:?}"
            );
        }
        // A crash between the two writes leaves the second disk behind, and the next boot may crash there again.
        let is_whole = |boot: &Boot| {
            boot.found
                .last()
                .is_some_and(|last| (*last..last + 3).contains(&boot.found[0]))
        };
        assert!(
            boots.iter().all(is_whole),
            "the disks of {vm} are from different instants: {boots:?}"
        );
        boots
    }

    /// Waits until a guest of the VM executes, and returns its boot.
    #[track_caller]
    pub(crate) fn running(&self, vm: &str) -> Boot {
        let now = Instant::now();
        eventually_within(GUEST_TIMEOUT, &format!("a report of {vm}"), || {
            self.boots_of(vm)
                .pop()
                .filter(|boot| boot.last_at > now && boot.count > 0)
        })
    }

    /// Returns the longest time between two reports of a VM since the last call.
    pub(crate) fn take_gap(&self, vm: &str) -> Duration {
        self.running(vm);
        std::mem::take(
            &mut self
                .boots()
                .iter_mut()
                .rfind(|boot| boot.vm == vm)
                .unwrap()
                .gap_max,
        )
    }
}
