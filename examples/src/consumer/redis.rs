//! A Redis Streams consumer that reads one stream with `XREAD`.

use std::time::Duration;

use async_trait::async_trait;
use redis::aio::MultiplexedConnection;
use redis::streams::StreamReadReply;
use redis::{AsyncConnectionConfig, Client, RedisResult, cmd};

use super::{Arrivals, Destination, Failure, Reading};

/// The field of the end-of-stream marker.
const END: &str = "end-of-stream";

/// The maximum number of entries per read.
const BATCH: usize = 1000;

/// How long a read waits for an entry.
const BLOCK_MILLISECONDS: u32 = 1000;

/// The timeout for any response. The client's default is shorter than a blocking read.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A temporary stream.
#[derive(Debug)]
pub struct Redis {
    connection: MultiplexedConnection,
    url: String,
    name: String,
}

impl Redis {
    /// Connects to the server. The first entry creates the stream.
    ///
    /// # Errors
    /// Fails if the server is unavailable or rejects the login.
    pub async fn create(url: &str, name: &str) -> Result<Self, Failure> {
        Ok(Self { connection: connect(url).await?, url: url.to_owned(), name: name.to_owned() })
    }
}

#[async_trait]
impl Destination for Redis {
    fn describe(&self) -> String {
        format!("stream {}", self.name)
    }

    fn settings(&self) -> Vec<(&'static str, String)> {
        vec![("url", self.url.clone()), ("stream", self.name.clone())]
    }

    async fn consume(&self, arrivals: Arrivals) -> Result<Reading, Failure> {
        // A blocking read delays every other command on its connection, so it has its own.
        Ok(Box::pin(read(connect(&self.url).await?, self.name.clone(), arrivals)))
    }

    async fn end(&self) -> Result<(), Failure> {
        cmd("XADD").arg(&self.name).arg("*").arg(END).arg("").exec_async(&mut self.connection.clone()).await?;
        Ok(())
    }

    async fn remove(self: Box<Self>) -> Result<(), Failure> {
        cmd("DEL").arg(&self.name).exec_async(&mut self.connection.clone()).await?;
        Ok(())
    }
}

async fn connect(url: &str) -> RedisResult<MultiplexedConnection> {
    let config = AsyncConnectionConfig::new().set_connection_timeout(Some(TIMEOUT)).set_response_timeout(Some(TIMEOUT));
    Client::open(url)?.get_multiplexed_async_connection_with_config(&config).await
}

/// Reads entries up to the end-of-stream marker.
async fn read(mut connection: MultiplexedConnection, stream: String, arrivals: Arrivals) -> Result<(), Failure> {
    let mut last = "0-0".to_owned();
    loop {
        let mut request = cmd("XREAD");
        request.arg("COUNT").arg(BATCH).arg("BLOCK").arg(BLOCK_MILLISECONDS).arg("STREAMS").arg(&stream).arg(&last);
        let reply: Option<StreamReadReply> = request.query_async(&mut connection).await?;
        for entry in reply.into_iter().flat_map(|reply| reply.keys).flat_map(|key| key.ids) {
            if entry.contains_key(END) {
                return Ok(());
            }
            arrivals.add_by_id(entry.get::<String>("event-id").as_deref());
            last = entry.id;
        }
        // Delete the entries that have been read, so that a long run does not fill the server.
        cmd("XTRIM").arg(&stream).arg("MINID").arg(&last).exec_async(&mut connection).await?;
    }
}
