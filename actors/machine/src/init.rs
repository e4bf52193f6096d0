//! `skein machine-init`: the program that owns the processes of a Machine.
//!
//! The node starts one for each run of a Machine. It is synchronous and has one thread. It leads a session of
//! its own and is a subreaper, so every process of the Machine is its descendant, however the process
//! detached itself. Its standard input is a socket to the node. When the node is gone, the socket closes.
//! machine-init then waits for a restarted node to take the Machine over, and stops the Machine with its stop
//! sequence if none comes in time. If the node allows no such time, all processes are killed at once.
//!
//! For a Machine with a network of its own, machine-init is the first process of new namespaces,
//! and the kernel kills all others there when it ends. The node's death then also reaches it by a
//! parent-death signal, unless the Machine may outlive the node. That signal works even while machine-init is
//! stopped.
//!
//! The processes of an image are in a further namespace of processes, whose first one is a reaper without rights. They
//! can't see machine-init.
//!
//! Without namespaces there is no such signal: it would kill machine-init before the processes that have
//! detached themselves, and leave them behind. In both cases the first process of the Machine gets a
//! parent-death signal if machine-init is killed.

mod adopt;
mod app;
mod confinement;
mod control;
mod descendants;
mod freeze;
mod fuse;
mod namespaces;
mod reaper;
mod run;
mod seccomp;
mod startup;
mod wrappers;

pub use startup::machine_init_main;
