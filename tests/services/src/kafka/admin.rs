//! A minimal blocking admin client for plaintext brokers. Kafka's own tools would start a JVM for each call.
//!
//! Message layouts: <https://kafka.apache.org/protocol>.

use std::io::{self, Read, Write};
use std::net::TcpStream;

use crate::process::{HANG_GUARD, wait_until};
use crate::{Result, ServiceError};

/// An API key and version. The versions used here have no tagged fields.
type Api = (i16, i16);
const LIST_OFFSETS: Api = (2, 1);
const METADATA: Api = (3, 4);
const API_VERSIONS: Api = (18, 0);
const CREATE_TOPICS: Api = (19, 4);

/// The replication state of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Partition {
    /// The node ID of the leader, if there is one.
    pub leader: Option<usize>,
    /// The number of in-sync replicas, including the leader.
    pub in_sync: usize,
}

/// Creates a topic and waits until its partitions accept writes.
///
/// `brokers` lists the `host:port` of every broker, separated by commas.
/// `configs` holds topic settings such as `max.message.bytes`.
///
/// # Errors
/// Fails if the broker is unreachable or rejects the topic, for example because it already exists.
pub fn create_topic(brokers: &str, name: &str, partitions: u32, configs: &[(&str, &str)]) -> Result<()> {
    let address = brokers.split_once(',').map_or(brokers, |(first, _)| first);
    request_topic(address, name, partitions, configs)
        .map_err(|error| ServiceError::with_context(&format!("can't create topic {name}"), error))?;
    // The controller responds before the broker has become the leader of the new partitions.
    record_count(brokers, name, partitions).map(drop)
}

/// Returns the number of records written to a topic: the sum of its partitions' high watermarks.
///
/// `brokers` is as for [`create_topic`].
///
/// # Errors
/// Fails if a partition stays unavailable.
pub fn record_count(brokers: &str, topic: &str, partitions: u32) -> Result<usize> {
    // Only the leader of a partition reports its offsets.
    let ask_leader = |partition| {
        let responses = brokers.split(',').map(|address| high_watermark(address, topic, partition));
        responses.reduce(io::Result::or).unwrap_or_else(|| Err(io::Error::other("no brokers")))
    };
    let mut count: io::Result<usize> = Ok(0);
    // After a timeout, `count` holds the last error.
    let _ = wait_until(HANG_GUARD, || {
        count = (0..partitions).map(ask_leader).sum();
        count.is_ok()
    });
    count.map_err(|error| ServiceError::with_context(&format!("can't list the offsets of topic {topic}"), error))
}

/// Returns the partitions of a topic as the broker at `host:port` sees them, in no particular order.
///
/// # Errors
/// Fails if the broker is unreachable or the topic does not exist.
pub fn describe_topic(address: &str, topic: &str) -> Result<Vec<Partition>> {
    metadata(address, topic)
        .map_err(|error| ServiceError::with_context(&format!("can't describe topic {topic}"), error))
}

/// Whether the broker serves requests, which it does only after the controller has unfenced it.
pub(super) fn responds(address: &str) -> bool {
    call(address, API_VERSIONS, &[]).is_ok()
}

fn request_topic(address: &str, name: &str, partitions: u32, configs: &[(&str, &str)]) -> io::Result<()> {
    let mut body = 1_i32.to_be_bytes().to_vec(); // topic count
    write_string(&mut body, name)?;
    body.extend(partitions.to_be_bytes());
    body.extend((-1_i16).to_be_bytes()); // replication factor: the broker's default
    body.extend(0_i32.to_be_bytes()); // assignment count
    body.extend(i32::try_from(configs.len()).map_err(io::Error::other)?.to_be_bytes());
    for (key, value) in configs {
        write_string(&mut body, key)?;
        write_string(&mut body, value)?;
    }
    body.extend(i32::try_from(HANG_GUARD.as_millis()).map_err(io::Error::other)?.to_be_bytes()); // timeout in ms
    body.push(0); // validate only

    let mut response = call(address, CREATE_TOPICS, &body)?;
    read_bytes::<8>(&mut response)?; // throttle time, topic count
    read_string(&mut response)?; // topic
    let code = i16::from_be_bytes(read_bytes(&mut response)?);
    let message = read_string(&mut response)?;
    if code == 0 { Ok(()) } else { Err(io::Error::other(format!("error code {code}: {message}"))) }
}

fn high_watermark(address: &str, topic: &str, partition: u32) -> io::Result<usize> {
    let mut body = (-1_i32).to_be_bytes().to_vec(); // replica ID: none
    body.extend(1_i32.to_be_bytes()); // topic count
    write_string(&mut body, topic)?;
    body.extend(1_i32.to_be_bytes()); // partition count
    body.extend(partition.to_be_bytes());
    body.extend((-1_i64).to_be_bytes()); // timestamp: latest

    let mut response = call(address, LIST_OFFSETS, &body)?;
    read_bytes::<4>(&mut response)?; // topic count
    read_string(&mut response)?; // topic
    read_bytes::<8>(&mut response)?; // partition count, partition
    let code = i16::from_be_bytes(read_bytes(&mut response)?);
    read_bytes::<8>(&mut response)?; // timestamp
    let offset = i64::from_be_bytes(read_bytes(&mut response)?);
    if code != 0 {
        return Err(io::Error::other(format!("partition {partition}: error code {code}")));
    }
    usize::try_from(offset).map_err(io::Error::other)
}

fn metadata(address: &str, topic: &str) -> io::Result<Vec<Partition>> {
    let mut body = 1_i32.to_be_bytes().to_vec(); // topic count
    write_string(&mut body, topic)?;
    body.push(0); // allow automatic creation

    let mut response = call(address, METADATA, &body)?;
    read_bytes::<4>(&mut response)?; // throttle time
    read_array(&mut response, |broker| {
        read_bytes::<4>(broker)?; // node ID
        read_string(broker)?; // host
        read_bytes::<4>(broker)?; // port
        read_string(broker) // rack
    })?;
    read_string(&mut response)?; // cluster ID
    read_bytes::<8>(&mut response)?; // controller ID, topic count
    let code = i16::from_be_bytes(read_bytes(&mut response)?);
    if code != 0 {
        return Err(io::Error::other(format!("error code {code}")));
    }
    read_string(&mut response)?; // topic
    read_bytes::<1>(&mut response)?; // is internal
    read_array(&mut response, |partition| {
        read_bytes::<6>(partition)?; // error code, partition
        let leader = usize::try_from(i32::from_be_bytes(read_bytes(partition)?)).ok();
        read_array(partition, read_bytes::<4>)?; // replicas
        let in_sync = read_array(partition, read_bytes::<4>)?.len();
        Ok(Partition { leader, in_sync })
    })
}

/// Sends a request on a new connection and returns a reader positioned at the response body.
fn call(address: &str, (key, version): Api, body: &[u8]) -> io::Result<io::BufReader<TcpStream>> {
    let mut request = key.to_be_bytes().to_vec();
    request.extend(version.to_be_bytes());
    request.extend(1_i32.to_be_bytes()); // correlation ID
    write_string(&mut request, "outbox-services")?;
    request.extend_from_slice(body);
    let length = i32::try_from(request.len()).map_err(io::Error::other)?.to_be_bytes();

    let mut socket = TcpStream::connect(address)?;
    socket.set_read_timeout(Some(HANG_GUARD))?;
    socket.set_write_timeout(Some(HANG_GUARD))?;
    socket.write_all(&[length.as_slice(), request.as_slice()].concat())?;
    let mut response = io::BufReader::new(socket);
    read_bytes::<8>(&mut response)?; // length, correlation ID
    Ok(response)
}

fn write_string(buffer: &mut Vec<u8>, text: &str) -> io::Result<()> {
    buffer.extend(i16::try_from(text.len()).map_err(io::Error::other)?.to_be_bytes());
    buffer.extend_from_slice(text.as_bytes());
    Ok(())
}

fn read_bytes<const N: usize>(reader: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    reader.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn read_array<R: Read, T>(reader: &mut R, element: impl Fn(&mut R) -> io::Result<T>) -> io::Result<Vec<T>> {
    let length = i32::from_be_bytes(read_bytes(reader)?);
    (0..length).map(|_| element(reader)).collect()
}

/// Reads a nullable string, mapping null (length -1) to the empty string.
fn read_string(reader: &mut impl Read) -> io::Result<String> {
    let length = i16::from_be_bytes(read_bytes(reader)?);
    let mut bytes = vec![0; usize::try_from(length).unwrap_or(0)];
    reader.read_exact(&mut bytes)?;
    String::from_utf8(bytes).map_err(io::Error::other)
}
