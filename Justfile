# The workflow. `just` lists it.

set positional-arguments := true

# In a static binary, the crate getrandom does not find the C library's function by itself. It would wait for /dev/random
# instead, which can take minutes in a virtual machine without a source of entropy.
static := '-Ctarget-feature=+crt-static --cfg=getrandom_backend="linux_getrandom"'

# The test suites that `cargo test` leaves out, by tier. tests/layers checks that each is in one.
ci_suites := "e2e acceptance servers django_admin sim config_memory"
full_suites := "rigs explore real_apps soak planted"

[private]
default:
    @just --list --unsorted

# Format everything.
fmt:
    cargo fmt --all

# The checks of the source, each warning an error.
lint: fmt-check clippy doc

# Everything is formatted.
fmt-check:
    cargo fmt --all --check

# The lints, also of tests. The first call leaves out the suites with `test = false`, even if it names them.
clippy:
    cargo clippy --workspace --lib --bins --tests --locked -- -D warnings
    cargo clippy --workspace --test '*' --locked -- -D warnings

# The documentation of the crates, in target/doc.
doc:
    RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --locked

# The fuzz targets compile; needs a C++ compiler.
fuzz-check:
    cargo check --locked --manifest-path fuzz/Cargo.toml --target-dir target

# The linters of Python, JavaScript and shell files, which .ci/install brings.
scripts-check:
    .ci/lint-scripts

# The workflows for GitHub are valid, also that of the guide to CI.
workflows-check:
    actionlint
    sed -n '/^```yaml$/,/^```$/{/^```/!p}' docs/guides/ci.md | actionlint -stdin-filename docs/guides/ci.md -

# The tests that need nothing but Rust, as in the README.
test *args:
    .ci/count-tests cargo test --workspace --locked --no-fail-fast "$@"

# The tests of CI: those, and then the suites of `test-suites`.
test-ci:
    .ci/count-tests just run-ci-tiers

[private]
run-ci-tiers:
    #!/usr/bin/env bash
    status=0
    cargo test --workspace --locked --no-fail-fast || status=$?
    just run-ci-suites || status=$?
    exit "$status"

# The end-to-end tests, other people's programs, servers and long simulations, or those whose names contain one of the words. Needs root and cargo-nextest.
test-suites *words:
    .ci/count-tests just run-ci-suites "$@"

[private]
run-ci-suites *words:
    cargo nextest run --workspace --locked {{ prepend('--test=', ci_suites) }} "$@"

# The slow checks that CI leaves out: the fuzz targets compile, all planted bugs are found, and all slow tests and scenarios pass.
test-full:
    #!/usr/bin/env bash
    failed=()
    for task in fuzz-check sim-failover sim-planted chaos-planted test-slow test-store test-scenarios test-systemd; do
        just $task || failed+=("just $task")
    done
    [ "${#failed[@]}" -eq 0 ] || { printf 'failed: %s\n' "${failed[@]}" >&2; exit 1; }

# The slow rigs, the searches of `skein chaos explore`, the real apps, the soak tests and the planted slow-down.
test-slow:
    .ci/count-tests cargo test --workspace --locked --no-fail-fast {{ prepend('--test=', full_suites) }}

# The first year, upgrades, replacements and refusals of servers, the package, limits in QEMU, Dockerfiles, and databases with their clients.
test-slow-rigs:
    just test --test rigs

# The tests that set servers up through SSH, without the slow rigs.
test-servers:
    just test --test servers

# All built-in scenarios, with the sample app.
test-scenarios:
    cargo run --locked -- chaos run all

# Workloads against PostgreSQL and etcd, and `skein chaos explore` against Sentinel, Patroni, a coupon and five bugs. Needs `.ci/install full`.
test-explore *names:
    cargo test --workspace --locked --test explore -- --nocapture "$@"

# Workloads against Rails, Django's admin, a paged API and a GraphQL server, judged by their databases. Needs root and `.ci/install full`.
test-real-apps *names:
    CI=true .ci/count-tests cargo test --workspace --locked --no-fail-fast --test django_admin --test real_apps -- --nocapture --test-threads 1 "$@"

# Histories of the cluster store under partitions, kills, joins and removals, for so many seeds. CI runs the first.
test-store seeds="50":
    SKEIN_SCALE="$1" cargo test --workspace --locked --test e2e -- --nocapture store_history::

# Set-up, restart, crash, upgrades, reboot and removal of a server with systemd and ufw, in QEMU; see tests/systemd/run.
test-systemd program="":
    [ -n "$1" ] || cargo build --release --locked --bin skein
    tests/systemd/run "${1:-target/release/skein}"

# Only the programs of other people (tests/acceptance).
acceptance *args:
    just test --test acceptance "$@"

# The pictures of the dashboard and of a report in docs/pictures. Look at each of them before you commit it.
screenshots:
    mkdir -p docs/pictures
    SKEIN_PICTURES="{{ justfile_directory() }}/docs/pictures" cargo test --workspace --locked --test acceptance -- --exact \
        dashboard::page_sends_to_an_app_with_https_and_shows_its_cold_start_as_one_bar \
        dashboard::pictures_for_the_documentation_can_be_taken chaos_express::picture_of_a_report_can_be_taken \
        dashboard::page_runs_a_scenario_and_shows_its_time_line_and_verdicts \
        dashboard::page_injects_a_fault_between_apps_and_follows_nodes_that_come_and_go \
        dashboard::newcomer_cuts_a_link_and_sees_the_next_request_take_another_way \
        instrumented_apps::one_trace_runs_through_a_replay_and_a_flycast_call_into_both_apps

# The load tests (tests/soak), `scale` times as long as in `test-full`, with their figures.
soak scale="20" *args:
    #!/usr/bin/env bash
    set -euo pipefail
    SKEIN_SCALE="$1" cargo test --release --locked --test soak -- --nocapture --test-threads 1 "${@:2}"

# A cluster of N regions in the foreground; Ctrl-C ends it.
testbed regions="iad,lhr,nrt" *args:
    cargo run --locked -- up --regions "$@"

# The simulator: one seed (a fresh one, which is printed, when none is given). Its log is stdout.
sim *args:
    cargo run --locked --quiet -p skein-sim -- run "$@"

# 1,000 seeds of random releases while nodes fail, fill up, leave and join, and of moves while clients act.
sim-releases *args:
    cargo run --locked --quiet -p skein-sim -- releases "$@"

# Avoidable failures and detours for each choice of Machine, fault and traffic, or for the cases with these words.
sim-failover *args:
    cargo run --release --locked --quiet -p skein-sim -- failover "$@"

# Each bug of chaos/sim/mutations, or those named, must be found by the simulator.
sim-planted *names:
    chaos/sim/mutations/check "$@"

# Each bug of chaos/mutations, or those named, must be found by `skein chaos run`. Builds the binary for each of them.
chaos-planted *names:
    chaos/mutations/check "$@"

# Builds an earlier commit, by default the first version, and upgrades a cluster from it under load.
upgrade commit="15833ae":
    #!/usr/bin/env bash
    set -euo pipefail
    earlier="{{ justfile_directory() }}/target/earlier"
    rm -rf "$earlier/source" && mkdir -p "$earlier/source"
    git archive "$1" | tar --extract --touch --directory "$earlier/source"
    cargo build --locked --bin skein --manifest-path "$earlier/source/Cargo.toml" --target-dir "$earlier"
    cargo run --locked -- chaos run rolling-upgrade --upgrade-from "$earlier/debug/skein"

# The patches with these bugs still fit the code.
planted-apply:
    #!/usr/bin/env bash
    set -euo pipefail
    for patch in chaos/mutations/*.patch chaos/sim/mutations/*.patch; do
        git apply --check "$patch" || { echo "$patch has to be written anew" >&2; exit 1; }
    done

# The simulator's model of gossip beside the real chitchat; takes some minutes.
sim-fit *args:
    cargo run --release --locked --quiet -p skein-sim -- fit "$@"

# The simulator's figures, as a table and a plot.
sim-figures:
    cargo run --release --locked --quiet -p skein-sim -- figures --out docs/performance

# The binary of the packages, as target/skein: static, and optimized with a profile of its load. The first time takes three builds.
dist:
    #!/usr/bin/env bash
    set -euo pipefail
    pgo="{{ justfile_directory() }}/target/pgo"
    host=$(rustc -vV | sed -n 's/^host: //p')
    build() { RUSTFLAGS={{ quote(static) }}" $1" cargo build --profile dist --locked --bin skein --target "$host" --target-dir "$pgo"; }
    if [ ! -s "$pgo/skein.profdata" ]; then
        # The tool must be of the compiler's version of LLVM.
        if ! merge=$(command -v "llvm-profdata-$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')"); then
            merge="$(rustc --print sysroot)/lib/rustlib/$host/bin/llvm-profdata"
            [ -x "$merge" ] || rustup component add llvm-tools
        fi
        cargo build --release --locked -p skein-bench
        build "-Cprofile-generate=$pgo/data"
        rm -rf "$pgo/data"
        # Code that these rows don't run is optimized for size.
        rows=(hop tracing two-hops replay cached tls-bulk tls-requests tcp-bulk datagrams dns)
        add() { if "${@:2}" &>/dev/null; then rows+=("$1"); else echo "the row $1 is not optimized, since \`${*:2}\` fails" >&2; fi; }
        isolated=(unshare --user --map-root-user --net)
        add browser h2load --version
        add query "${isolated[@]}" redis-server --version
        add mesh "${isolated[@]}" iperf3 --version
        add outside "${isolated[@]}" iperf3 --version
        target/release/skein-bench "${rows[@]}" --peers none --rounds 1 --seconds 3 --skein "$pgo/$host/dist/skein"
        "$merge" merge -o "$pgo/skein.profdata" "$pgo"/data/*.profraw
    fi
    build "-Cprofile-use=$pgo/skein.profdata"
    ln -f "$pgo/$host/dist/skein" target/skein

# That binary, an archive and a Debian package in target/packages: for x86-64, and for arm64 if rustup has the target.
package: dist
    #!/usr/bin/env bash
    set -euo pipefail
    out=target/packages host=$(uname -m)
    install -D target/skein "$out/skein-linux-$host"
    packaging/pack target/skein "$out"
    # A profile fits only the processor that it was recorded on.
    for cpu in $(printf 'x86_64\naarch64\n' | grep -vx "$host"); do
        target=$cpu-unknown-linux-gnu
        if [ ! -d "$(rustc --print target-libdir --target "$target")" ]; then
            echo "no package for $cpu: it needs \`rustup target add $target\` and $cpu-linux-gnu-gcc" >&2
            continue
        fi
        export "CARGO_TARGET_${cpu^^}_UNKNOWN_LINUX_GNU_LINKER=$cpu-linux-gnu-gcc"
        RUSTFLAGS={{ quote(static) }} cargo build --profile dist --locked --bin skein --target "$target" --target-dir target/pgo
        install "target/pgo/$target/dist/skein" "$out/skein-linux-$cpu"
        packaging/pack "$out/skein-linux-$cpu" "$out" target/skein
    done
    ls "$out"

# Measures the binary that `cargo install` makes beside its peers; `just bench --help` lists the rows.
bench *args:
    cargo build --release --locked -p skein -p skein-bench
    target/release/skein-bench "$@"

# Builds wireguard-go, which needs Go, and the proxy with pingora.
bench-peers:
    GOBIN="{{ justfile_directory() }}/target/peers" go install golang.zx2c4.com/wireguard@v0.0.0-20261024220952-b3bc704ef0ee
    cargo build --release --locked --manifest-path bench/peers/pingora/Cargo.toml --target-dir target/peers

# Compares the instructions of routing decisions with the parent commit; `--planted` adds a slow-down, to test the comparison.
bench-micro *args:
    #!/usr/bin/env bash
    set -euo pipefail
    base="{{ justfile_directory() }}/target/base"
    [ -d "$base" ] || git worktree add --detach --quiet "$base" HEAD^
    git -C "$base" checkout --detach --quiet "$(git rev-parse HEAD^)"
    cargo build --profile dist --locked -p skein-bench-core
    cargo build --profile dist --locked -p skein-bench-core --manifest-path "$base/Cargo.toml" --target-dir "$base/target"
    target/dist/skein-bench-core compare --base "$base/target/dist/skein-bench-core" "$@"

# Where the time of a row's requests goes, as docs/performance/<row>.svg (perf, and inferno from crates.io).
bench-flame row="hop":
    #!/usr/bin/env bash
    set -euo pipefail
    rm -rf target/flame && mkdir -p target/flame
    cargo build --release --locked -p skein -p skein-bench
    target/release/skein-bench "{{ row }}" --rounds 1 --peers none --profile target/flame
    perf script --no-inline -i target/flame/*.perf 2>/dev/null | inferno-collapse-perf |
        inferno-flamegraph --minwidth 0.2 --title "Skein, {{ row }}" >"docs/performance/{{ row }}.svg"

# Fuzzes one target, or each in turn, for so many seconds; `fuzz/README.md` says what it needs.
fuzz target="all" seconds="60":
    #!/usr/bin/env bash
    set -euo pipefail
    cd fuzz
    # A stable compiler takes the sanitizer's flags only when it is told to.
    export RUSTC_BOOTSTRAP=1
    targets={{ quote(target) }}
    [ "$targets" != all ] || targets=$(cargo fuzz list)
    for name in $targets; do
        mkdir -p "corpus/$name"
        folders=("corpus/$name")
        [ ! -d "seeds/$name" ] || folders+=("seeds/$name")
        words=()
        case $name in config_*) words=(-dict=config.dict) ;; esac
        cargo fuzz run "$name" "${folders[@]}" -- \
            -max_total_time={{ quote(seconds) }} -timeout=20 -rss_limit_mb=2048 -print_final_stats=1 "${words[@]}"
    done

# Licences, sources and bans (deny.toml).
deny:
    cargo deny --locked check bans licenses sources

# Known vulnerabilities of the dependencies; downloads RustSec's database.
advisories:
    cargo deny --locked check advisories

# Installs what is missing, as root on Debian, and runs the lints and `test-ci`.
ci:
    .ci/run
