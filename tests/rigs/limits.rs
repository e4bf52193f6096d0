//! The sizes and the freezer of Machines, in a virtual machine: the test must not change the cgroups of this host.

use std::fs;
use std::process::Command;
use std::time::Duration;

use serde_json::json;

use crate::support::cluster::{COMMAND_TIMEOUT, SKEIN, TestEnvironment};
use crate::support::images::{Layer, Layout};
use crate::support::process::run;
use crate::support::{run_alone, skipped};

/// `pivot_root` does not work in the first file system, so this moves to another one.
const FIRST_INIT: &str = "#!/busybox sh
/busybox mkdir /new; /busybox mount -t tmpfs -o mode=755 root /new; /busybox tar -xf /root.tar -C /new
/busybox mv /image /*.ko /skein /new; exec /busybox switch_root /new /init";

const INIT: &str = r#"#!/bin/sh
export PATH=/bin:/ HOME=/; mkdir /proc /sys /dev /run /var; touch /etc/hosts /etc/resolv.conf
mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t devtmpfs dev /dev; mount -t cgroup2 groups /sys/fs/cgroup
mkdir /dev/pts /dev/shm; mount -t devpts pts /dev/pts; insmod /overlay.ko; insmod /tun.ko; ip link set lo up
echo '+cpu +memory +pids' > /sys/fs/cgroup/cgroup.subtree_control; unit=/sys/fs/cgroup/unit; mkdir $unit
printf 'name="iad-1"\nregion="iad"\ndata_dir="/var/skein"\nbootstrap=true\nisolation="netns"\napi_bind="127.0.0.1:4280"
trusted_orgs=["personal"]
[machines]\nmax_processes=40\nmax_memory_mb=200\n[acme]\nresolvers=["127.0.0.1:9"]\n' > /node.toml
node() {
  sh -c "echo \$\$ > $unit/cgroup.procs; exec skein node run --config /node.toml" >> /log 2>&1 & pid=$!
  for _ in $(seq 200); do wget -qO /dev/null http://127.0.0.1:4280/ready 2> /dev/null && return; sleep 0.5; done
  cat /log; poweroff -f
}
create() {
  wget -qO- --header "authorization: Bearer $SKEIN_API_TOKEN" $SKEIN_API_URL/v1/apps/a/machines --post-data "{\"name\": \"$1\",
    \"config\": {\"image\": \"$image\", \"guest\": $2, \"restart\": {\"policy\": \"no\"}, \"init\": {$4\"cmd\": [\"sh\", \"-c\", \"$3\"]}}}" 2>&1
}
node; export SKEIN_API_URL=http://127.0.0.1:4280 SKEIN_API_TOKEN=$(cat /var/skein/operator.token)
skein apps create a
image=$(skein machines run -a a --skip-start --json --image oci:/image | grep -o 'registry.fly.io/a@[^"]*')
create calm '{"memory_mb": 64, "cpus": 1}' 'exec sleep 600' '"swap_size_mb": 16,' > /dev/null
create greedy '{"memory_mb": 32}' 'head -c 100000000 /dev/zero | tail -n 1' > /dev/null
echo "too large: $(create large '{"memory_mb": 300}' true)"
for _ in $(seq 60); do skein machines list -a a --json | grep -q oom_killed.:.true && break; sleep 0.5; done
wget -qO- $SKEIN_API_URL/metrics | grep oom
skein doctor | grep -A 1 limits:
kill -9 $pid; wait $pid; echo '-cpu -memory -pids' > $unit/cgroup.subtree_control; node
skein machines list -a a --json | grep -E '"(name|state|oom_killed)": ' | tr -d ' \n'; echo
sleeper=$(pidof sleep); group=/sys/fs/cgroup$(cut -d : -f 3 /proc/$sleeper/cgroup)
echo limits: $(cat $group/memory.max $group/cpu.max $group/pids.max /proc/$sleeper/oom_score_adj)
calm=${group##*/}; inside() { skein machines exec -a a $(echo $calm | grep -oE '[0-9a-f]{14}') -- sh -c "$1" 2>&1; }
echo inside: $(inside 'cd /sys/fs/cgroup; cat /proc/self/cgroup memory.max memory.swap.max')
echo lifted: $(inside 'mkdir /g; mount -t cgroup2 x /g; echo max | tee /g/memory.max /sys/fs/cgroup/memory.max' > /dev/null; cat $group/memory.max)
id=$(echo $calm | grep -oE '[0-9a-f]{14}'); state() { echo $(tail -n 1 $group/cgroup.events) $(cut -d ' ' -f 3 /proc/$sleeper/stat); }
skein machines suspend -a a $id > /dev/null; echo suspended: $(state)
skein machines start -a a $id > /dev/null; echo resumed: $(state) $(inside 'echo runs')
skein machines suspend -a a $id > /dev/null; skein machines destroy -a a --force $id > /dev/null
for _ in $(seq 60); do [ -e $group ] || break; sleep 0.5; done; echo left: $(ls $group/cgroup.procs /proc/$sleeper 2> /dev/null | wc -l)
cat /log; poweroff -f"#;

#[test]
fn machine_that_exceeds_its_memory_ends_alone_and_limits_outlast_a_restart() {
    require!("busybox", "qemu-system-x86_64", "strip");
    let kernels = fs::read_dir("/lib/modules").into_iter().flatten().flatten();
    let Some(kernel) = kernels.map(|entry| entry.file_name()).max() else {
        return skipped("limits of Machines", "no kernel is installed");
    };
    // The processor is emulated. With only a part of a core, the node in it misses its own deadlines.
    run_alone();
    let environment = TestEnvironment::new();
    let directory = environment.path().join("initramfs");
    Layout::new(directory.join("image")).add("1", json!({"Cmd": ["true"]}), &[&Layer::busybox().bytes()]);
    let root = Layer::busybox().libraries_of(SKEIN).program("init", INIT);
    fs::write(directory.join("root.tar"), root.bytes()).unwrap();
    fs::write(directory.join("init"), FIRST_INIT).unwrap();
    let pack = "chmod +x init; cp $(command -v busybox) .; strip -o skein \"$1\"
                for name in overlay tun; do
                  module=$(find /lib/modules/$0 -name \"$name.ko*\")
                  case $module in *.xz) busybox xzcat $module;; *) cat $module;; esac > $name.ko
                done
                find . | busybox cpio -o -H newc > ../initramfs.cpio";
    run(
        Command::new("sh").args(["-ec", pack]).arg(&kernel).arg(SKEIN).current_dir(&directory),
        COMMAND_TIMEOUT,
    )
    .expect_success();
    let mut qemu = Command::new("qemu-system-x86_64");
    qemu.args("-accel tcg -m 1024 -nic none -nographic -no-reboot -initrd initramfs.cpio -kernel".split(' '));
    qemu.arg(format!("/boot/vmlinuz-{}", kernel.display())).args(["-append", "console=ttyS0 quiet panic=-1"]);
    let output = run(qemu.current_dir(environment.path()), Duration::from_secs(300)).expect_success();
    for expected in [
        "too large: wget: server returned error: HTTP/1.1 400",
        "(/node.toml): enforced",
        r#""name":"greedy","state":"stopped","oom_killed":true"#,
        r#""name":"calm","state":"started""#,
        "limits: 67108864 100000 100000 40 500",
        "inside: 0::/ 67108864 16777216",
        "lifted: 67108864",
        "suspended: frozen 1 S",
        "resumed: frozen 0 S runs",
        "left: 0",
    ] {
        assert!(output.contains(expected), "{expected}: {output}");
    }
    assert!(
        output.lines().any(|line| line.starts_with("fly_instance_exit_oom{") && line.trim().ends_with(" 1")),
        "{output}"
    );
}
