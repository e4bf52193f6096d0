//! Carries out the calls on a Machine: those of the API, of autostart and of autostop.

use std::sync::Arc;

use ractor::ActorRef;
use skein_clock as clock;
use skein_cluster::configs::canonical;
use skein_model::machine::{MachineConfig, MachineState};

use super::metadata;
use crate::actor::live_machine::LiveMachine;
use crate::config::{Update, plan};
use crate::error::MachineError;
use crate::life::{Input, Refusal, Source};
use crate::processes::commands::CommandRunner;
use crate::run::Run;
use crate::state::message::{Call, CallReply, Message, MetadataChanges};

impl LiveMachine {
    /// Carries out a call, and answers it once the result is stored. A refusal is answered at once.
    pub(super) fn call(&mut self, myself: &ActorRef<Message>, call: Call, reply: CallReply) {
        let previous = self.lifecycle.state();
        match self.apply(myself, call) {
            Ok(()) => {
                self.saver.mark_changed();
                self.saver.answer_after_write(reply, previous);
            }
            // Fails if the caller has given up.
            Err(error) => drop(reply.send(Err(error))),
        }
    }

    fn apply(&mut self, myself: &ActorRef<Message>, call: Call) -> Result<(), MachineError> {
        let input = match call {
            Call::Start(source) => Input::Start(source),
            Call::Stop(source, options) => Input::Stop(source, options),
            Call::Restart(options) => Input::Restart(options),
            Call::Destroy { force } => Input::Destroy { force },
            Call::Suspend(source) => Input::Suspend(source),
            Call::Signal(signal) => Input::Signal(signal),
            Call::Save => return Ok(()),
            Call::Cordon(cordoned) => {
                if self.set_cordoned(cordoned) {
                    self.publish();
                }
                return Ok(());
            }
            Call::Metadata { changes, current_version } => {
                return self.change_metadata(changes, current_version);
            }
            Call::Update(update) => return self.update(myself, *update),
        };
        self.feed(myself, input).map_err(precondition_error)
    }

    /// Cordons or uncordons the Machine. Returns whether that is a change, which the caller publishes.
    fn set_cordoned(&mut self, cordoned: bool) -> bool {
        if self.stored.cordoned == cordoned {
            return false;
        }
        self.stored.cordoned = cordoned;
        self.stored.changed_ms = clock::unix_ms();
        self.add_event(if cordoned { "cordon" } else { "uncordon" }, Source::User, None);
        true
    }

    fn change_metadata(
        &mut self,
        changes: MetadataChanges,
        current_version: Option<String>,
    ) -> Result<(), MachineError> {
        self.check_version(current_version)?;
        self.set_config(metadata::change(&self.stored.config, changes)?)?;
        self.publish();
        Ok(())
    }

    fn update(&mut self, myself: &ActorRef<Message>, update: Update) -> Result<(), MachineError> {
        let Update { config, author, user, skip_launch, cordon, drain, current_version } = update;
        self.check_version(current_version)?;
        let privileged = self.stored.privileged.updated_by(author, &config, user)?;
        let (plan, settings) = plan::validate(&config, &privileged)?;
        let old = self.stored.clone();
        let old_plan = self.plan.clone();
        self.set_config(config)?;
        self.stored.privileged = privileged;
        self.stored.version = self.shared.new_version();
        self.plan = plan;
        if self.stored.config.image != old.config.image {
            self.report_unused_image();
        }
        if cordon {
            self.set_cordoned(true);
        }
        if let Err(refusal) = self.feed(myself, Input::Update { settings, launch: !skip_launch, drain }) {
            self.stored = old;
            self.plan = old_plan;
            return Err(precondition_error(refusal));
        }
        // Clients take the events after this one for those of the new version.
        if !skip_launch {
            self.add_event("launch", Source::User, None);
        }
        self.publish();
        Ok(())
    }

    /// Refuses a call that names another version than the current one.
    fn check_version(&self, expected: Option<String>) -> Result<(), MachineError> {
        let current = self.stored.version.to_string();
        match expected {
            Some(asked) if asked != current => Err(MachineError::Version { current, asked }),
            Some(_) | None => Ok(()),
        }
    }

    fn set_config(&mut self, config: MachineConfig) -> Result<(), MachineError> {
        let (json, hash) = canonical(&config)
            .map_err(|error| MachineError::Invalid(format!("it can't be written as JSON: {error}")))?;
        self.stored.config = Arc::new(config);
        self.stored.config_json = json;
        self.stored.hash = hash;
        self.stored.updated_ms = clock::unix_ms();
        Ok(())
    }

    pub(super) fn command_runner(&self) -> Result<CommandRunner, MachineError> {
        let state = self.lifecycle.state();
        if state != MachineState::Started {
            return Err(MachineError::Precondition(format!(
                "machine is {state}, not started; start it first"
            )));
        }
        self.run.as_ref().and_then(Run::command_runner).ok_or_else(|| {
            let text = "this Machine is an external server: commands can't be run in it";
            MachineError::Precondition(text.into())
        })
    }
}

fn precondition_error(Refusal(reason): Refusal) -> MachineError {
    MachineError::Precondition(reason)
}
