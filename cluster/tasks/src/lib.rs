//! Starts tasks off the hot path.
//!
//! Tokio's code for tasks, some 300 functions, is compiled again for each type of future, closure and result. The tasks
//! here are boxed together with their results, so they share one copy, at the price of a few allocations.

use std::any::Any;
use std::marker::PhantomData;
use std::pin::Pin;

use tokio::task::{AbortHandle, Id, JoinError, JoinHandle, JoinSet};

/// A future of any type.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

type AnyOutput = Box<dyn Any + Send>;

fn typed<T: 'static>(output: AnyOutput) -> T {
    *output.downcast().expect("invariant: an output is read with the type of its task")
}

/// Boxes a future for the `spawn` of a runtime or a `TaskTracker`.
pub fn boxed<T>(task: impl Future<Output = T> + Send + 'static) -> BoxFuture<'static, T> {
    Box::pin(task)
}

/// Like [`tokio::task::spawn_blocking`]: the work begins at once, and goes on if the future is dropped.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> BoxFuture<'static, Result<T, JoinError>> {
    typed_output(spawn_any_blocking(Box::new(|| Box::new(work()))))
}

#[inline(never)]
fn spawn_any_blocking(work: Box<dyn FnOnce() -> AnyOutput + Send>) -> JoinHandle<AnyOutput> {
    tokio::task::spawn_blocking(work)
}

fn typed_output<T: 'static>(task: JoinHandle<AnyOutput>) -> BoxFuture<'static, Result<T, JoinError>> {
    Box::pin(async { task.await.map(typed) })
}

/// Tasks that are aborted when this is dropped. The methods are those of [`JoinSet`].
#[derive(Debug)]
pub struct TaskSet<T>(JoinSet<AnyOutput>, PhantomData<fn(T) -> T>);

impl<T> Default for TaskSet<T> {
    fn default() -> Self {
        Self(JoinSet::new(), PhantomData)
    }
}

#[inline(never)]
fn spawn_any(tasks: &mut JoinSet<AnyOutput>, task: BoxFuture<'static, AnyOutput>) -> AbortHandle {
    tasks.spawn(task)
}

impl<T: Send + 'static> TaskSet<T> {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn spawn(&mut self, task: impl Future<Output = T> + Send + 'static) -> AbortHandle {
        self.spawn_boxed(Box::pin(task))
    }

    fn spawn_boxed(&mut self, task: BoxFuture<'static, T>) -> AbortHandle {
        spawn_any(&mut self.0, Box::pin(async { Box::new(task.await) as AnyOutput }))
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// No output is lost if the future is dropped.
    pub async fn join_next(&mut self) -> Option<Result<T, JoinError>> {
        Some(self.0.join_next().await?.map(typed))
    }

    pub async fn join_next_with_id(&mut self) -> Option<Result<(Id, T), JoinError>> {
        Some(self.0.join_next_with_id().await?.map(|(id, output)| (id, typed(output))))
    }

    pub fn try_join_next(&mut self) -> Option<Result<T, JoinError>> {
        Some(self.0.try_join_next()?.map(typed))
    }

    pub fn try_join_next_with_id(&mut self) -> Option<Result<(Id, T), JoinError>> {
        Some(self.0.try_join_next_with_id()?.map(|(id, output)| (id, typed(output))))
    }

    /// Returns the outputs in the order in which the tasks end.
    ///
    /// # Panics
    /// If a task has panicked or was aborted.
    pub async fn join_all(self) -> Vec<T> {
        let mut outputs = Vec::with_capacity(self.len());
        for output in self.0.join_all().await {
            outputs.push(typed(output));
        }
        outputs
    }

    pub fn abort_all(&mut self) {
        self.0.abort_all();
    }

    /// Aborts the tasks, and waits for their end.
    pub async fn shutdown(&mut self) {
        self.0.shutdown().await;
    }
}

impl<F: Future<Output: Send> + Send + 'static> FromIterator<F> for TaskSet<F::Output> {
    fn from_iter<I: IntoIterator<Item = F>>(futures: I) -> Self {
        let mut tasks = Self::new();
        for future in futures {
            tasks.spawn(future);
        }
        tasks
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn set_returns_outputs_and_panics_with_the_ids_of_their_tasks() {
        let mut tasks = TaskSet::new();
        let id = tasks.spawn(async { "done" }).id();
        assert_eq!(tasks.join_next_with_id().await.unwrap().unwrap(), (id, "done"));
        let id = tasks.spawn(async { panic!("on purpose") }).id();
        let error = tasks.join_next().await.unwrap().unwrap_err();
        assert_eq!((error.id(), error.is_panic()), (id, true));
        assert!(tasks.join_next().await.is_none());
    }

    #[tokio::test]
    async fn dropped_set_aborts_its_tasks() {
        let (sender, receiver) = oneshot::channel();
        drop(TaskSet::from_iter([async { sender.send(()) }]));
        receiver.await.unwrap_err();
    }

    #[tokio::test]
    async fn blocking_work_runs_without_being_awaited() {
        let (sender, receiver) = oneshot::channel();
        drop(spawn_blocking(|| sender.send(7)));
        assert_eq!(receiver.await, Ok(7));
    }
}
