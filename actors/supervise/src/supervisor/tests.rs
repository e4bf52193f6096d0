use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use tokio::sync::watch;

use super::*;
use crate::{ActorTasks, Address, RestartLimit, RestartPolicy, Start, Supervised};

#[expect(clippy::disallowed_methods, reason = "a test is a shell: it samples the clock")]
fn now() -> Instant {
    Instant::now()
}

enum WorkerMessage {
    Panic,
    Fail,
    Ping(RpcReplyPort<String>),
}

struct Worker;

impl Actor for Worker {
    type Msg = WorkerMessage;
    type State = ();
    type Arguments = ();
    async fn pre_start(&self, _: ActorRef<WorkerMessage>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }
    async fn handle(
        &self,
        _: ActorRef<WorkerMessage>,
        message: WorkerMessage,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        match message {
            WorkerMessage::Panic => panic!("asked to"),
            WorkerMessage::Fail => Err("asked to".into()),
            WorkerMessage::Ping(reply) => {
                // Sending fails only if the caller is gone.
                let _ = reply.send("idle".to_owned());
                Ok(())
            }
        }
    }
}

impl Supervised for Worker {
    const KIND: &str = "worker";

    fn report(reply: RpcReplyPort<String>) -> WorkerMessage {
        WorkerMessage::Ping(reply)
    }
}

/// Returns a child, and a channel with its current reference.
fn child(
    name: &str,
    restart_policy: RestartPolicy,
    on_restart_limit: OnRestartLimit,
) -> (Child, watch::Receiver<Option<ActorRef<WorkerMessage>>>) {
    let (sender, receiver) = watch::channel(None);
    let sender = Arc::new(sender);
    let start: Start = Arc::new(move |supervisor| {
        let sender = Arc::clone(&sender);
        Box::pin(async move {
            let (actor, _) = Actor::spawn_linked(None, Worker, (), supervisor).await?;
            let cell = actor.get_cell();
            sender.send_replace(Some(actor));
            Ok(cell)
        })
    });
    let restart_limit =
        RestartLimit { restarts: 2, first_wait: Duration::from_millis(1), ..RestartLimit::default() };
    let child = Child::new::<Worker>(name.into(), start);
    (Child { restart_policy, restart_limit, on_restart_limit, ..child }, receiver)
}

async fn next(receiver: &mut watch::Receiver<Option<ActorRef<WorkerMessage>>>) -> ActorRef<WorkerMessage> {
    receiver.changed().await.unwrap();
    receiver.borrow_and_update().clone().unwrap()
}

#[tokio::test]
async fn failed_child_is_restarted_while_its_sibling_continues() {
    let supervisor = spawn(now, None).await.unwrap();
    let (first, mut first_ref) = child("first", RestartPolicy::Permanent, OnRestartLimit::Escalate);
    let (second, mut second_ref) = child("second", RestartPolicy::Permanent, OnRestartLimit::Escalate);
    add(&supervisor, first).await.unwrap();
    add(&supervisor, second).await.unwrap();
    let sibling = next(&mut second_ref).await;
    next(&mut first_ref).await.cast(WorkerMessage::Panic).unwrap();
    next(&mut first_ref).await.cast(WorkerMessage::Fail).unwrap();
    let third = next(&mut first_ref).await;
    ractor::call!(third, WorkerMessage::Ping).unwrap();
    ractor::call!(sibling, WorkerMessage::Ping).unwrap();
    shutdown(&supervisor, Duration::from_secs(5)).await;
    assert_eq!(third.get_status(), ractor::ActorStatus::Stopped);
}

#[tokio::test]
async fn repeated_failures_remove_the_child_or_end_the_supervisor() {
    for on_restart_limit in [OnRestartLimit::Abandon, OnRestartLimit::Escalate] {
        let supervisor = spawn(now, None).await.unwrap();
        let (worker, mut reference) = child("worker", RestartPolicy::Permanent, on_restart_limit);
        add(&supervisor, worker.clone()).await.unwrap();
        for _ in 0..3 {
            let current = next(&mut reference).await;
            assert!(!is_removed(&supervisor, "worker".into()).await);
            current.cast(WorkerMessage::Fail).unwrap();
        }
        match on_restart_limit {
            OnRestartLimit::Abandon => {
                while !is_removed(&supervisor, "worker".into()).await {}
                assert_eq!(states(&supervisor).await, [(ChildStatus::Abandoned, 2)]);
                // The name can be used again.
                add(&supervisor, worker).await.unwrap();
                assert_eq!(states(&supervisor).await, [(ChildStatus::Running("idle".into()), 0)]);
                shutdown(&supervisor, Duration::from_secs(5)).await;
            }
            OnRestartLimit::Escalate => supervisor.wait(Some(Duration::from_secs(10))).await.unwrap(),
        }
    }
}

#[tokio::test]
async fn stopped_transient_child_is_removed() {
    let supervisor = spawn(now, None).await.unwrap();
    let (worker, mut reference) = child("worker", RestartPolicy::Transient, OnRestartLimit::Escalate);
    add(&supervisor, worker.clone()).await.unwrap();
    next(&mut reference).await.stop(None);
    while let Err(error) = add(&supervisor, worker.clone()).await {
        assert_eq!(error, AddError::NameTaken("worker".into()));
    }
    shutdown(&supervisor, Duration::from_secs(5)).await;
}

#[tokio::test]
async fn child_that_fails_to_start_is_not_added() {
    let supervisor = spawn(now, None).await.unwrap();
    let tries = Arc::new(AtomicUsize::new(0));
    let start_count = Arc::clone(&tries);
    let start: Start = Arc::new(move |_| {
        start_count.fetch_add(1, Ordering::Relaxed);
        Box::pin(async { Err(SpawnErr::StartupFailed("no".into())) })
    });
    let bad = Child {
        restart_policy: RestartPolicy::Permanent,
        restart_limit: RestartLimit::default(),
        on_restart_limit: OnRestartLimit::Escalate,
        ..Child::new::<Worker>("bad".into(), start)
    };
    assert!(matches!(add(&supervisor, bad).await, Err(AddError::Start(name, _)) if name == "bad"));
    assert_eq!(tries.load(Ordering::Relaxed), 1);
    shutdown(&supervisor, Duration::from_secs(5)).await;
}

#[tokio::test]
async fn children_are_stopped_in_reverse_order() {
    struct RecordingActor(Arc<Mutex<Vec<&'static str>>>, &'static str);
    impl Actor for RecordingActor {
        type Msg = ();
        type State = ();
        type Arguments = ();
        async fn pre_start(&self, _: ActorRef<()>, (): ()) -> Result<(), ActorProcessingErr> {
            Ok(())
        }
        async fn post_stop(&self, _: ActorRef<()>, (): &mut ()) -> Result<(), ActorProcessingErr> {
            self.0.lock().unwrap().push(self.1);
            Ok(())
        }
    }
    let stopped = Arc::new(Mutex::new(Vec::new()));
    let supervisor = spawn(now, None).await.unwrap();
    for name in ["a", "b", "c"] {
        let stopped = Arc::clone(&stopped);
        let start: Start = Arc::new(move |supervisor| {
            let actor = RecordingActor(Arc::clone(&stopped), name);
            Box::pin(async move { Ok(Actor::spawn_linked(None, actor, (), supervisor).await?.0.get_cell()) })
        });
        let restart_limit = RestartLimit::default();
        let child = Child {
            restart_policy: RestartPolicy::Permanent,
            restart_limit,
            on_restart_limit: OnRestartLimit::Escalate,
            ..Child::new::<Worker>(name.into(), start)
        };
        add(&supervisor, child).await.unwrap();
    }
    shutdown(&supervisor, Duration::from_secs(5)).await;
    assert_eq!(*stopped.lock().unwrap(), ["c", "b", "a"]);
    let (late, _) = child("late", RestartPolicy::Permanent, OnRestartLimit::Escalate);
    assert_eq!(add(&supervisor, late).await, Err(AddError::Closing));
}

/// The status and the restarts of each child.
async fn states(supervisor: &ActorRef<SupervisorMessage>) -> Vec<(ChildStatus, u64)> {
    report(supervisor).await.unwrap().into_iter().map(|child| (child.status, child.restarts)).collect()
}

/// Reports the number that it was last given. Its task fails if the number is 13, and it stops at 0. At 99 it
/// gets stuck.
#[derive(Clone, Copy)]
struct Counter;

enum CounterMessage {
    Set(u32),
    Report(RpcReplyPort<String>),
}

impl Actor for Counter {
    type Msg = CounterMessage;
    type State = (u32, ActorTasks);
    type Arguments = Address<CounterMessage, u32>;

    async fn pre_start(
        &self,
        myself: ActorRef<CounterMessage>,
        address: Self::Arguments,
    ) -> Result<Self::State, ActorProcessingErr> {
        Ok((address.register(myself.clone()), ActorTasks::new(myself.get_cell())))
    }

    async fn handle(
        &self,
        myself: ActorRef<CounterMessage>,
        message: CounterMessage,
        (number, tasks): &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            CounterMessage::Set(0) => myself.stop(None),
            CounterMessage::Set(13) => tasks.spawn(async { panic!("as a defect would") }),
            CounterMessage::Set(99) => std::future::pending().await,
            CounterMessage::Set(new) => *number = new,
            CounterMessage::Report(reply) => answer(reply, number.to_string()),
        }
        Ok(())
    }
}

impl Supervised for Counter {
    const KIND: &str = "counter";

    fn report(reply: RpcReplyPort<String>) -> CounterMessage {
        CounterMessage::Report(reply)
    }
}

#[tokio::test(start_paused = true)]
async fn restarted_actor_has_the_orders_that_were_sent_while_it_was_down() {
    let supervisor = spawn(now, None).await.unwrap();
    let address = Address::new(1);
    add(&supervisor, Child::of("counter".into(), Counter, address.clone())).await.unwrap();
    let set = |number| {
        address.send(|orders| {
            *orders = number;
            CounterMessage::Set(number)
        });
    };
    let until_running = async |state: &str, restarts| {
        while states(&supervisor).await != [(ChildStatus::Running(state.into()), restarts)] {
            tokio::time::advance(Duration::from_millis(1)).await;
        }
    };

    assert!(crash(&supervisor, "counter".into()).await);
    set(2);
    assert_eq!(states(&supervisor).await, [(ChildStatus::Restarting, 0)]);
    until_running("2", 1).await;
    set(13);
    until_running("13", 2).await;
    set(99);
    assert_eq!(states(&supervisor).await, [(ChildStatus::Unresponsive, 2)]);
    assert!(crash(&supervisor, "counter".into()).await);
    until_running("99", 3).await;
    set(0);
    until_removed(&supervisor, "counter".into()).await;

    assert!(!crash(&supervisor, "counter".into()).await);
    assert_eq!(count_restarts(&supervisor).await, [("counter", 3)].into());
}
