//! Ceph's libraries, as safe as Rust: who uses this module cannot break its rules.
//!
//! All calls but the operations of an [`Image`] wait for the cluster, and belong on threads that may.

mod functions;
mod image;
mod operation;

use std::collections::BTreeSet;
use std::ffi::{CString, c_char, c_int, c_uint};
use std::io;
use std::ptr::{null, null_mut};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use rustix::io::Errno;

pub(crate) use self::functions::release;
pub(crate) use self::image::{Image, Setting, Source};
pub(crate) use self::operation::Ended;

use self::functions::{Functions, ListedObject, Pointer, functions};

/// Room for the name of a pool or the identity of an image.
const NAME_BYTES: usize = 1024;
/// Into how many slices the 2^32 hashes of a pool are cut when a part of it is asked.
const SLICES: usize = 1 << 30;

/// A handle that the libraries allow to be used by all threads at once.
#[derive(Clone, Copy)]
struct Shared(Pointer);

// SAFETY: librados and librbd lock for themselves whatever belongs to a cluster, an I/O context or an image.
unsafe impl Send for Shared {}
// SAFETY: as above.
unsafe impl Sync for Shared {}

/// What a call returned.
fn checked(code: c_int) -> io::Result<()> {
    match code {
        0.. => Ok(()),
        code => Err(error_of(i64::from(code))),
    }
}

fn error_of(code: i64) -> io::Error {
    // Negative numbers of the system's errors.
    io::Error::from_raw_os_error((-code) as i32)
}

/// A text for C.
fn text(text: &str) -> io::Result<CString> {
    CString::new(text).map_err(|_| io::ErrorKind::InvalidInput.into())
}

/// A client of the cluster: what it may do ends when another one shuts it out.
pub(crate) struct Client {
    functions: &'static Functions,
    cluster: Shared,
    is_refused: AtomicBool,
    /// The addresses of those whom it has shut out.
    shut_out: Mutex<BTreeSet<String>>,
}

/// Why there is no client.
pub(crate) enum NoClient {
    /// This computer has not got the libraries.
    Libraries(String),
    /// There is no `ceph.conf` that can be read.
    Configuration(io::Error),
    /// The cluster does not let it in, or does not answer.
    Cluster(io::Error),
}

impl Client {
    /// Connects to the cluster of `ceph.conf` with these settings beside.
    pub(crate) fn connect(user: &str, settings: &[(&str, &str)]) -> Result<Self, NoClient> {
        let functions = functions().map_err(NoClient::Libraries)?;
        let name = text(&format!("client.{user}")).map_err(NoClient::Cluster)?;
        let mut cluster = null_mut();
        // SAFETY: the texts live until the call returns; the handle is written before it is used.
        checked(unsafe {
            (functions.rados_create2)(&raw mut cluster, c"ceph".as_ptr(), name.as_ptr(), 0)
        })
        .map_err(NoClient::Cluster)?;
        let client = Client {
            functions,
            cluster: Shared(cluster),
            is_refused: AtomicBool::new(false),
            shut_out: Mutex::default(),
        };
        // SAFETY: the handle is open; without a path the usual places are looked at.
        checked(unsafe { (functions.rados_conf_read_file)(cluster, null()) })
            .map_err(NoClient::Configuration)?;
        for (option, value) in settings {
            let (option, value) = (text(option), text(value));
            let (option, value) = option
                .and_then(|option| Ok((option, value?)))
                .map_err(NoClient::Cluster)?;
            // SAFETY: the handle is open, and the texts live until the call returns.
            checked(unsafe {
                (functions.rados_conf_set)(cluster, option.as_ptr(), value.as_ptr())
            })
            .map_err(NoClient::Cluster)?;
        }
        // SAFETY: the handle is open.
        checked(unsafe { (functions.rados_connect)(cluster) }).map_err(NoClient::Cluster)?;
        Ok(client)
    }

    /// The client's name among all of the cluster.
    pub(crate) fn name(&self) -> String {
        // SAFETY: the handle is open.
        let id = unsafe { (self.functions.rados_get_instance_id)(self.cluster.0) };
        format!("client.{id}")
    }

    /// Whether another client has shut this one out, as far as is known here.
    pub(crate) fn is_refused(&self) -> bool {
        self.is_refused.load(Ordering::SeqCst)
    }

    /// What was asked of the cluster has shown that another client has shut this one out.
    pub(crate) fn note_refusal(&self) {
        self.is_refused.store(true, Ordering::SeqCst);
    }

    /// Has the cluster refuse another client from its next map on.
    pub(crate) fn shut_out(&self, address: &str, seconds: u32) -> io::Result<()> {
        let mut shut_out = self.shut_out.lock();
        if !shut_out.contains(address) {
            self.add_to_blocklist(address, seconds)?;
            shut_out.insert(address.to_owned());
        }
        Ok(())
    }

    fn add_to_blocklist(&self, address: &str, seconds: u32) -> io::Result<()> {
        let address = text(address)?;
        // SAFETY: the handle is open; the text, which is only read, lives until the call returns.
        checked(unsafe {
            let address = address.as_ptr().cast_mut();
            (self.functions.rados_blocklist_add)(self.cluster.0, address, seconds)
        })
    }

    /// Whether the cluster would do that for this client.
    pub(crate) fn may_shut_out(&self) -> io::Result<bool> {
        // What it may do is looked at before the address, which is none.
        let trial = r#"{"prefix":"osd blocklist","blocklistop":"add","addr":"ringfence/0"}"#;
        match self.command(trial) {
            Err(error) if error.raw_os_error() == Some(Errno::INVAL.raw_os_error()) => Ok(true),
            Err(error) if error.raw_os_error() == Some(Errno::ACCESS.raw_os_error()) => Ok(false),
            done => done.map(|_| true),
        }
    }

    /// Waits until this client has the newest map, so that whatever it asks is done with that one or a later one.
    pub(crate) fn wait_for_latest_map(&self) -> io::Result<()> {
        // SAFETY: the handle is open.
        checked(unsafe { (self.functions.rados_wait_for_latest_osdmap)(self.cluster.0) })
    }

    /// Gives the monitors a command as JSON; returns what they say.
    pub(crate) fn command(&self, command: &str) -> io::Result<String> {
        let command = text(command)?;
        let mut commands = [command.as_ptr()];
        let (mut answer, mut answer_bytes) = (null_mut::<c_char>(), 0_usize);
        let (mut status, mut status_bytes) = (null_mut::<c_char>(), 0_usize);
        // SAFETY: the handle is open, and all that is pointed to lives until the call returns.
        let done = checked(unsafe {
            (self.functions.rados_mon_command)(
                self.cluster.0,
                commands.as_mut_ptr(),
                commands.len(),
                null(),
                0,
                &raw mut answer,
                &raw mut answer_bytes,
                &raw mut status,
                &raw mut status_bytes,
            )
        });
        let said = match answer.is_null() {
            true => String::new(),
            // SAFETY: the library has put as many bytes there.
            false => String::from_utf8_lossy(unsafe {
                std::slice::from_raw_parts(answer.cast::<u8>(), answer_bytes)
            })
            .into_owned(),
        };
        for buffer in [answer, status] {
            if !buffer.is_null() {
                // SAFETY: the library has made it, and nobody else uses it.
                unsafe { (self.functions.rados_buffer_free)(buffer) };
            }
        }
        done.map(|()| said)
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        // SAFETY: the handle is open, and whoever had something of it has let go of it before.
        unsafe { (self.functions.rados_shutdown)(self.cluster.0) };
    }
}

/// Who has a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Locker {
    /// As [`Client::name`].
    pub(crate) client: String,
    /// What it took the lock with.
    pub(crate) cookie: String,
    /// What the cluster knows it by when it is to be shut out.
    pub(crate) address: String,
}

/// The objects of a pool or of one of its namespaces.
pub(crate) struct Objects {
    client: Arc<Client>,
    io: Shared,
    namespace: Option<String>,
}

impl Objects {
    /// Those of the pool with this name.
    pub(crate) fn of_pool(
        client: &Arc<Client>,
        pool: &str,
        namespace: Option<&str>,
    ) -> io::Result<Self> {
        let pool = text(pool)?;
        let mut io = null_mut();
        // SAFETY: the cluster's handle is open; the text lives until the call returns.
        checked(unsafe {
            (client.functions.rados_ioctx_create)(client.cluster.0, pool.as_ptr(), &raw mut io)
        })?;
        Self::of(client, io, namespace)
    }

    /// Those of the same namespace in the pool with this number.
    pub(crate) fn in_pool(&self, pool: i64) -> io::Result<Self> {
        let client = &self.client;
        let mut io = null_mut();
        // SAFETY: the cluster's handle is open.
        checked(unsafe {
            (client.functions.rados_ioctx_create2)(client.cluster.0, pool, &raw mut io)
        })?;
        Self::of(client, io, self.namespace.as_deref())
    }

    /// Takes over a handle that was just opened.
    fn of(client: &Arc<Client>, io: Pointer, namespace: Option<&str>) -> io::Result<Self> {
        let objects = Objects {
            client: client.clone(),
            io: Shared(io),
            namespace: namespace.map(str::to_owned),
        };
        if let Some(namespace) = namespace.map(text).transpose()? {
            // SAFETY: the handle is open and not shared yet; the text lives until the call returns.
            unsafe { (client.functions.rados_ioctx_set_namespace)(io, namespace.as_ptr()) };
        }
        Ok(objects)
    }

    /// The id of the image that has this name now. The cluster is asked each time.
    pub(crate) fn image_id(&self, name: &str) -> io::Result<String> {
        let object = text(&format!("rbd_id.{name}"))?;
        let mut content = [0_u8; NAME_BYTES];
        // SAFETY: the handle is open; the text lives until the call returns, and the buffer is as long as is said.
        checked(unsafe {
            let there = content.as_mut_ptr().cast();
            (self.client.functions.rados_read)(self.io.0, object.as_ptr(), there, NAME_BYTES, 0)
        })?;
        // The id follows its length.
        Ok(texts(&content[size_of::<u32>()..])
            .next()
            .unwrap_or_default())
    }

    /// Sets a key of an image's metadata in its `header` object.
    ///
    /// `rbd_metadata_set` needs the image open and its lock, or an owner of the lock that answers. A standby has neither, so this
    /// sends the request that librbd would send in the end.
    pub(crate) fn set_metadata(&self, header: &str, key: &str, value: &str) -> io::Result<()> {
        let (functions, header) = (self.client.functions, text(header)?);
        // A map with one entry, in Ceph's encoding.
        let mut input = 1_u32.to_le_bytes().to_vec();
        for part in [key, value] {
            let length = u32::try_from(part.len()).map_err(io::Error::other)?;
            input.extend(length.to_le_bytes());
            input.extend(part.as_bytes());
        }
        // SAFETY: the handle is open; the texts and the input live until the operation has ended, and it is released once.
        checked(unsafe {
            let operation = (functions.rados_create_write_op)();
            (functions.rados_write_op_assert_exists)(operation);
            let (class, method) = (c"rbd".as_ptr(), c"metadata_set".as_ptr());
            let (from, length) = (input.as_ptr().cast(), input.len());
            (functions.rados_write_op_exec)(operation, class, method, from, length, null_mut());
            let done = (functions.rados_write_op_operate)(
                operation,
                self.io.0,
                header.as_ptr(),
                null_mut(),
                0,
            );
            (functions.rados_release_write_op)(operation);
            done
        })
    }

    /// The name of the pool.
    pub(crate) fn pool(&self) -> io::Result<String> {
        let mut name = [0_u8; NAME_BYTES];
        // SAFETY: the handle is open; the buffer is as long as is said.
        checked(unsafe {
            let there = name.as_mut_ptr().cast();
            (self.client.functions.rados_ioctx_get_pool_name)(
                self.io.0,
                there,
                NAME_BYTES as c_uint,
            )
        })?;
        Ok(texts(&name).next().unwrap_or_default())
    }

    /// Takes a lock that nobody has.
    pub(crate) fn lock(&self, object: &str, lock: &str, cookie: &str) -> io::Result<()> {
        let (object, lock, cookie) = (text(object)?, text(lock)?, text(cookie)?);
        // SAFETY: the handle is open, the texts live until the call returns, and without a time the lock has no end.
        checked(unsafe {
            (self.client.functions.rados_lock_exclusive)(
                self.io.0,
                object.as_ptr(),
                lock.as_ptr(),
                cookie.as_ptr(),
                c"".as_ptr(),
                null_mut(),
                0,
            )
        })
    }

    /// Gives back a lock of this client.
    pub(crate) fn unlock(&self, object: &str, lock: &str, cookie: &str) -> io::Result<()> {
        let (object, lock, cookie) = (text(object)?, text(lock)?, text(cookie)?);
        // SAFETY: the handle is open, and the texts live until the call returns.
        checked(unsafe {
            (self.client.functions.rados_unlock)(
                self.io.0,
                object.as_ptr(),
                lock.as_ptr(),
                cookie.as_ptr(),
            )
        })
    }

    /// Takes a lock from another client.
    pub(crate) fn break_lock(&self, object: &str, lock: &str, locker: &Locker) -> io::Result<()> {
        let (object, lock) = (text(object)?, text(lock)?);
        let (client, cookie) = (text(&locker.client)?, text(&locker.cookie)?);
        // SAFETY: the handle is open, and the texts live until the call returns.
        checked(unsafe {
            (self.client.functions.rados_break_lock)(
                self.io.0,
                object.as_ptr(),
                lock.as_ptr(),
                client.as_ptr(),
                cookie.as_ptr(),
            )
        })
    }

    /// Who has a lock.
    pub(crate) fn lockers(&self, object: &str, lock: &str) -> io::Result<Vec<Locker>> {
        let (object, lock) = (text(object)?, text(lock)?);
        let mut room = 256;
        loop {
            let mut exclusive = 0;
            let mut buffers: [Vec<u8>; 4] = std::array::from_fn(|_| vec![0; room]);
            let mut lengths = [room; 4];
            let [tag, clients, cookies, addresses] =
                buffers.each_mut().map(|buffer| buffer.as_mut_ptr().cast());
            let [tag_bytes, clients_bytes, cookies_bytes, addresses_bytes] =
                lengths.each_mut().map(|length| &raw mut *length);
            // SAFETY: the handle is open; all buffers are as long as is said, and live until the call returns.
            let found = unsafe {
                (self.client.functions.rados_list_lockers)(
                    self.io.0,
                    object.as_ptr(),
                    lock.as_ptr(),
                    &raw mut exclusive,
                    tag,
                    tag_bytes,
                    clients,
                    clients_bytes,
                    cookies,
                    cookies_bytes,
                    addresses,
                    addresses_bytes,
                )
            };
            if found == -(Errno::RANGE.raw_os_error() as isize) {
                room = lengths.into_iter().max().unwrap_or(room).max(2 * room);
                continue;
            }
            if found < 0 {
                return Err(error_of(found as i64));
            }
            let [_, clients, cookies, addresses] = buffers.each_ref().map(|buffer| texts(buffer));
            let lockers = clients.zip(cookies).zip(addresses).take(found as usize);
            let lockers = lockers.map(|((client, cookie), address)| Locker {
                client,
                cookie,
                address,
            });
            return Ok(lockers.collect());
        }
    }

    /// Asks for an object in one of `parts` parts of the pool: whoever answers for that part has the map of this client by then.
    pub(crate) fn ask_part(&self, part: usize, parts: usize) -> io::Result<()> {
        let (functions, io) = (self.client.functions, self.io.0);
        let mut object = ListedObject::EMPTY;
        // Only the first few hashes of the part. A listing continues, one request for each object, until it finds an object of
        // this namespace: in the whole part, that could take minutes.
        let slices = SLICES.max(parts);
        let slice = part * (slices / parts);
        // SAFETY: the handle is open. The library writes only into cursors that are there, which are given back once, after their
        // last use; there is room for the one object that is asked for, and what was put there is given back.
        let found = unsafe {
            let [begin, mut from, mut next] =
                std::array::from_fn(|_| (functions.rados_object_list_begin)(io));
            let [end, mut to] = std::array::from_fn(|_| (functions.rados_object_list_end)(io));
            let (from_there, to_there) = (&raw mut from, &raw mut to);
            (functions.rados_object_list_slice)(
                io, begin, end, slice, slices, from_there, to_there,
            );
            let (there, next_there) = (&raw mut object, &raw mut next);
            let found =
                (functions.rados_object_list)(io, from, to, 1, null(), 0, there, next_there);
            if found > 0 {
                (functions.rados_object_list_free)(found as usize, there);
            }
            for cursor in [begin, from, next, end, to] {
                (functions.rados_object_list_cursor_free)(io, cursor);
            }
            found
        };
        checked(found)
    }
}

/// Texts that end with a zero each, as long as there are any.
fn texts(buffer: &[u8]) -> impl Iterator<Item = String> {
    let parts = buffer.split(|byte| *byte == 0);
    parts.map(|part| String::from_utf8_lossy(part).into_owned())
}

impl Drop for Objects {
    fn drop(&mut self) {
        // SAFETY: the handle is open, and the images that were opened with it are closed.
        unsafe { (self.client.functions.rados_ioctx_destroy)(self.io.0) };
    }
}
