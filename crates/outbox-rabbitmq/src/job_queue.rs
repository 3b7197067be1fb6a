//! The queue of publish jobs that wait for a channel. All publish calls of one publisher share it.
//!
//! - A worker is a task that sends jobs on one channel. Workers start on demand, up to the setting `channels`, and
//!   exit when the queue is empty. The queue only counts them.
//! - A worker takes several jobs at once, and sends them as a group.
//! - After a failure that concerns only one topic (routing key), that topic's next job is sent in isolation.

use std::collections::{HashSet, VecDeque};

use outbox_core::Outcome;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::encode::Message;

/// The maximum number of messages in a group. Larger groups would not increase throughput.
const MAX_GROUP_MESSAGES: usize = 1000;
/// The maximum size of a group, which bounds memory: lapin holds a copy of each message until it is written to the
/// socket. A job that exceeds the limit is sent alone.
const MAX_GROUP_BYTES: usize = 8 * 1024 * 1024;

/// The maximum number of isolated topics. At the limit the set is cleared; topics that fail again are added back.
const MAX_ISOLATED_TOPICS: usize = 1000;

/// The pending jobs and the worker count. One lock protects both, so a job is never left without a worker.
#[derive(Debug, Default)]
pub(crate) struct JobQueue {
    state: Mutex<State>,
    /// Notified when the worker count drops to zero.
    workers_exited: Notify,
}

impl JobQueue {
    /// Adds a job. If fewer than `max_workers` are running, also counts a new worker, which the caller must start.
    /// Fails after [`JobQueue::close`].
    pub(crate) fn push(
        &self,
        messages: Vec<Message>,
        reply: oneshot::Sender<Vec<Outcome>>,
        max_workers: usize,
    ) -> Result<Queued, Closed> {
        let mut state = self.state.lock();
        if state.closed {
            return Err(Closed);
        }

        let ticket = state.next_ticket;
        state.next_ticket += 1;
        state.jobs.push_back(Job { ticket, messages, reply });

        let needs_worker = state.workers < max_workers;
        if needs_worker {
            state.workers += 1;
        }
        Ok(Queued { ticket, needs_worker })
    }

    /// Takes the next group of jobs. If there is none, deregisters the calling worker, which must then exit.
    pub(crate) fn take_group_or_deregister(&self) -> Option<Vec<Job>> {
        let mut state = self.state.lock();

        let group = state.take_group();
        if group.is_empty() {
            self.deregister_worker(&mut state);
            return None;
        }
        Some(group)
    }

    /// Isolates a topic that has just failed, because its next job could harm the other jobs of a group. If a broker
    /// queue that is bound to the topic is unresponsive, the whole group waits for it. If the broker refuses the topic,
    /// it closes the group's channel.
    pub(crate) fn isolate(&self, topic: &str) {
        let mut state = self.state.lock();
        if state.isolated.len() >= MAX_ISOLATED_TOPICS {
            state.isolated.clear();
        }
        state.isolated.insert(topic.to_owned());
    }

    /// Removes a job that is still queued. Returns `false` if a worker has already taken it.
    pub(crate) fn withdraw(&self, ticket: u64) -> bool {
        let mut state = self.state.lock();
        let before = state.jobs.len();
        state.jobs.retain(|job| job.ticket != ticket);
        state.jobs.len() < before
    }

    /// Deregisters a worker that panicked or whose runtime shut down. If it was the last, drops the queued jobs, so
    /// that their callers see a closed reply channel.
    pub(crate) fn deregister_lost_worker(&self) {
        let mut state = self.state.lock();
        self.deregister_worker(&mut state);
        if state.workers == 0 {
            state.jobs.clear();
        }
    }

    fn deregister_worker(&self, state: &mut State) {
        state.workers -= 1;
        if state.workers == 0 {
            self.workers_exited.notify_waiters();
        }
    }

    /// Stops accepting jobs.
    pub(crate) fn close(&self) {
        self.state.lock().closed = true;
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.state.lock().closed
    }

    /// Waits until all workers have exited.
    pub(crate) async fn wait_for_workers(&self) {
        loop {
            // Register before reading the count; otherwise a worker that exits in between is missed.
            let exited = self.workers_exited.notified();
            tokio::pin!(exited);
            exited.as_mut().enable();

            if self.state.lock().workers == 0 {
                return;
            }
            exited.await;
        }
    }
}

/// Some of the messages of one publish call.
#[derive(Debug)]
pub(crate) struct Job {
    pub(crate) ticket: u64,
    pub(crate) messages: Vec<Message>,
    pub(crate) reply: oneshot::Sender<Vec<Outcome>>,
}

impl Job {
    fn bytes(&self) -> usize {
        self.messages.iter().map(|message| message.body.len() + message.header_frame_bytes).sum()
    }
}

/// The result of adding a job.
#[derive(Debug)]
pub(crate) struct Queued {
    /// Identifies the job for [`JobQueue::withdraw`].
    pub(crate) ticket: u64,
    /// Whether the caller must start a worker, which the queue has already counted.
    pub(crate) needs_worker: bool,
}

/// The queue no longer accepts jobs.
#[derive(Debug)]
pub(crate) struct Closed;

#[derive(Debug, Default)]
struct State {
    jobs: VecDeque<Job>,
    workers: usize,
    next_ticket: u64,
    closed: bool,
    /// The isolated topics. A topic is removed when a worker takes its next job.
    isolated: HashSet<String>,
}

impl State {
    /// Removes jobs from the front of the queue while they fit in one group. The first job is taken whatever its size.
    /// A job with an isolated topic is a group of its own.
    fn take_group(&mut self) -> Vec<Job> {
        let mut group = Vec::new();
        let mut message_count = 0;
        let mut bytes = 0;

        while let Some(job) = self.jobs.pop_front() {
            let is_isolated = self.has_isolated_topic(&job);
            let job_bytes = job.bytes();
            let fits = message_count + job.messages.len() <= MAX_GROUP_MESSAGES && bytes + job_bytes <= MAX_GROUP_BYTES;
            if !group.is_empty() && (is_isolated || !fits) {
                self.jobs.push_front(job);
                break;
            }

            // Skip a job whose publish call was cancelled before the job was sent. If such a job has ended the group
            // above, the next group skips it.
            if job.reply.is_closed() {
                continue;
            }

            if is_isolated {
                self.end_isolation(&job);
                return vec![job];
            }

            message_count += job.messages.len();
            bytes += job_bytes;
            group.push(job);
        }

        group
    }

    /// Whether the job has a message for an isolated topic.
    fn has_isolated_topic(&self, job: &Job) -> bool {
        // Usually no topic is isolated, and the messages need not be looked at.
        if self.isolated.is_empty() {
            return false;
        }
        job.messages.iter().any(|message| self.isolated.contains(message.routing_key.as_str()))
    }

    fn end_isolation(&mut self, job: &Job) {
        for message in &job.messages {
            self.isolated.remove(message.routing_key.as_str());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use lapin::BasicProperties;

    fn message(body_bytes: usize) -> Message {
        Message {
            routing_key: "k".into(),
            message_id: "i".into(),
            properties: BasicProperties::default(),
            body: Bytes::from(vec![0; body_bytes]),
            header_frame_bytes: 10,
        }
    }

    #[test]
    fn publish_jobs_are_grouped_up_to_a_message_count_and_byte_limit() {
        let queue = JobQueue::default();
        let mut replies = Vec::new();
        let mut push = |messages: Vec<Message>| {
            let (reply, receiver) = oneshot::channel();
            replies.push(receiver);
            queue.push(messages, reply, 1).unwrap()
        };
        assert!(push(vec![message(1); 600]).needs_worker, "the first job starts the only worker");
        assert!(!push(vec![message(1); 400]).needs_worker);
        push(vec![message(1)]);
        push(vec![message(MAX_GROUP_BYTES + 1)]);
        push(vec![message(1)]);
        let sizes = |group: Vec<Job>| group.iter().map(|job| job.messages.len()).collect::<Vec<_>>();
        assert_eq!(sizes(queue.take_group_or_deregister().unwrap()), [600, 400]);
        assert_eq!(sizes(queue.take_group_or_deregister().unwrap()), [1]);
        assert_eq!(sizes(queue.take_group_or_deregister().unwrap()), [1]);
        assert_eq!(sizes(queue.take_group_or_deregister().unwrap()), [1]);
        assert!(queue.take_group_or_deregister().is_none());
        assert_eq!(queue.state.lock().workers, 0);
    }

    #[test]
    fn first_publish_after_a_topic_fails_is_not_grouped_with_others() {
        let queue = JobQueue::default();
        queue.isolate("failed");
        let mut replies = Vec::new();
        let mut push = |topic: &str| {
            let (reply, receiver) = oneshot::channel();
            replies.push(receiver);
            queue.push(vec![Message { routing_key: topic.into(), ..message(1) }], reply, 1).unwrap();
        };
        ["a", "b", "failed", "c", "failed", "d"].into_iter().for_each(&mut push);
        let sizes: Vec<_> = std::iter::from_fn(|| queue.take_group_or_deregister()).map(|group| group.len()).collect();
        assert_eq!(sizes, [2, 1, 3], "isolation ends after one job");
    }

    #[test]
    fn cancelled_and_withdrawn_jobs_are_not_sent() {
        let queue = JobQueue::default();
        let (reply, dropped) = oneshot::channel();
        queue.push(vec![message(1)], reply, 1).unwrap();
        drop(dropped);
        let (reply, _kept) = oneshot::channel();
        let ticket = queue.push(vec![message(1)], reply, 1).unwrap().ticket;
        assert!(queue.withdraw(ticket));
        assert!(!queue.withdraw(ticket));
        assert!(queue.take_group_or_deregister().is_none());
        queue.close();
        let (reply, _kept) = oneshot::channel();
        assert!(queue.push(vec![message(1)], reply, 1).is_err());
    }
}
