//! The actor of one Machine.
//!
//! [`crate::life`] decides, and the actor carries out the decisions: it gives orders to the run, writes the
//! Machine to the store and publishes its state. It never waits while it handles a message. Slow work runs in
//! tasks, which report to the actor by messages.

use std::io::ErrorKind;
use std::sync::Arc;

use ractor::{Actor, ActorProcessingErr, ActorRef, RpcReplyPort};
use skein_model::MachineId;
use skein_supervise::Supervised;

use self::live_machine::LiveMachine;
use crate::life::{Desired, Input, Source};
use crate::processes::connection;
use crate::state::host::MachineHost;
use crate::state::message::Message;

mod calls;
mod effects;
mod events;
mod live_machine;
mod metadata;
mod pauses;
mod pending_events;
mod publish;
mod save;

/// The actor. Its argument is the id of a Machine that is in the table.
pub(crate) struct MachineActor(pub(crate) Arc<MachineHost>);

impl Supervised for MachineActor {
    const KIND: &str = "machine";

    fn report(reply: RpcReplyPort<String>) -> Message {
        Message::Report(reply)
    }
}

impl Actor for MachineActor {
    type Msg = Message;
    type State = LiveMachine;
    type Arguments = MachineId;

    async fn pre_start(
        &self,
        _: ActorRef<Message>,
        id: MachineId,
    ) -> Result<LiveMachine, ActorProcessingErr> {
        let entry = self.0.table.entry(id).ok_or("the table does not have the Machine")?;
        let mut state = LiveMachine::new(Arc::clone(&self.0), entry)?;
        // The proxy and other nodes know the Machine once its actor has started.
        state.publish();
        Ok(state)
    }

    async fn post_start(
        &self,
        myself: ActorRef<Message>,
        state: &mut LiveMachine,
    ) -> Result<(), ActorProcessingErr> {
        let is_new = state.stored.events.is_empty();
        if is_new {
            state.report_unused_image();
        }
        match state.lifecycle.desired() {
            Desired::Suspended => state.feed(&myself, Input::Reclaim)?,
            Desired::Started => {
                let source = if is_new { Source::User } else { Source::Node };
                state.feed(&myself, Input::Start(source))?;
            }
            Desired::Destroyed => state.feed(&myself, Input::Destroy { force: true })?,
            Desired::Stopped if state.stored.adopt.is_some() => state.feed(&myself, Input::FinishStop)?,
            Desired::Stopped => {}
        }
        if matches!(state.lifecycle.desired(), Desired::Stopped | Desired::Destroyed)
            && state.run.is_none()
            && let Some(adoptable) = state.stored.adopt.take()
        {
            state.saver.mark_changed();
            state.spawn(async move {
                // If this fails, the processes end after the time in which a node could take them over.
                // `NotFound` and `ConnectionRefused` mean that they have ended already.
                if let Err(error) = connection::kill_left_over(&adoptable.path, adoptable.secret).await
                    && !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused)
                {
                    let path = adoptable.path.display();
                    tracing::warn!(%path, %error, "processes of the node's previous run could not be ended");
                }
            });
        }
        state.settle(&myself);
        Ok(())
    }

    async fn post_stop(
        &self,
        _: ActorRef<Message>,
        state: &mut LiveMachine,
    ) -> Result<(), ActorProcessingErr> {
        state.cancel();
        Ok(())
    }

    async fn handle(
        &self,
        myself: ActorRef<Message>,
        message: Message,
        state: &mut LiveMachine,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            Message::Call(call, reply) => state.call(&myself, call, reply),
            // Fails if the caller has given up.
            Message::CommandRunner(reply) => drop(reply.send(state.command_runner())),
            Message::Pause(reply) => {
                state.pauses.begin(reply, state.lifecycle.state(), state.run.as_ref(), &myself);
            }
            Message::EndPause(number) => {
                state.pauses.end(number, state.run.as_ref(), state.lifecycle.is_suspended());
            }
            Message::Close(reply) => {
                state.feed_event(&myself, Input::NodeShutdown);
                state.closers.push(reply);
            }
            Message::HoldLifted => state.start_held_run(&myself),
            Message::Kill => {
                if let Some(run) = &state.run {
                    run.kill();
                }
            }
            // Fails if the caller has given up.
            Message::Report(reply) => {
                drop(reply.send(format!("{}, app {}", state.lifecycle.state(), state.stored.app_name)));
            }
            Message::Process(run, event) => state.on_process_event(&myself, run, event),
            Message::Idle(run) => state.feed_event(&myself, Input::Idle(run)),
            Message::Listening(run, outcome) => state.on_listening(&myself, run, outcome),
            Message::Check { run, index, report } => {
                state.on_check_changed(&myself, run, index, report);
            }
            Message::Event(kind, details) => {
                state.add_event(kind, Source::Node, Some(details));
                state.publish();
            }
            Message::EgressError(error) => {
                state.egress_error = error;
                state.publish();
            }
            Message::Saved(result) => state.on_saved(&myself, result),
            Message::Tick => {
                state.feed_event(&myself, Input::Tick);
                if state.update_health(&myself) {
                    state.publish();
                }
            }
        }
        state.settle(&myself);
        Ok(())
    }
}
