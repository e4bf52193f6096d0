//! The sockets of a node that the keeper has too.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use socket2::{SockRef, Type};

use crate::channel::{self, Channel, List, Notice};
use crate::parcel::Parcel;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Transport {
    Tcp,
    Udp,
}

type Key = (Transport, SocketAddr);

/// `None` for a socket of TCP that no longer listens.
fn key_of(socket: &OwnedFd) -> Option<Key> {
    let socket = SockRef::from(socket);
    let address = socket.local_addr().ok()?.as_socket()?;
    if socket.r#type().ok()? == Type::DGRAM {
        return Some((Transport::Udp, address));
    }
    socket.is_listener().ok()?.then_some((Transport::Tcp, address))
}

/// The default keeps nothing. The methods block until the keeper has answered.
#[derive(Debug, Clone, Default)]
pub struct KeptSockets(Option<Arc<Mutex<Table>>>);

#[derive(Debug, Default)]
struct Table {
    directory: PathBuf,
    keeper: Option<Channel>,
    /// Those of the previous process that this one has not asked for yet.
    inherited: BTreeMap<Key, OwnedFd>,
    used: BTreeMap<Key, OwnedFd>,
    /// The packed parcel of the previous process, or the one for the next.
    parcel: Option<OwnedFd>,
    notices: Vec<Notice>,
    is_serving: bool,
    is_sent: bool,
    is_dismissed: bool,
}

impl Table {
    fn connect(&mut self) -> io::Result<List> {
        let keeper = Channel::connect(&self.directory)?;
        let list = keeper.receive()?;
        self.keeper = Some(keeper);
        self.is_sent = false;
        Ok(list)
    }

    /// When this returns, the keeper has closed all other sockets.
    fn send(&mut self) -> io::Result<()> {
        let Some(keeper) = self.keeper.take() else { return Ok(()) };
        let sockets = self.used.values().chain(self.inherited.values()).chain(&self.parcel);
        keeper.send(sockets, &self.notices, self.is_serving)?;
        keeper.receive()?;
        self.keeper = Some(keeper);
        self.is_sent = true;
        Ok(())
    }

    fn drop_inherited(&mut self, is_dropped: impl Fn(Key) -> bool) {
        self.is_sent &= self.inherited.extract_if(.., |key, _| is_dropped(*key)).count() == 0;
    }
}

impl KeptSockets {
    /// Gets the sockets of the previous node of `directory`. There are none if no keeper runs, or that node still does.
    pub fn take_over(directory: &Path) -> Self {
        let mut table = Table { directory: directory.to_owned(), ..Table::default() };
        let mut sockets = table.connect().unwrap_or_default().sockets;
        table.parcel = sockets.extract_if(.., |socket| Parcel::is_packed_in(socket)).next();
        table.inherited = sockets.into_iter().filter_map(|socket| Some((key_of(&socket)?, socket))).collect();
        Self(Some(Arc::new(Mutex::new(table))))
    }

    fn table(&self) -> Option<MutexGuard<'_, Table>> {
        let table = self.0.as_ref()?.lock().unwrap_or_else(PoisonError::into_inner);
        (!table.is_dismissed).then_some(table)
    }

    /// Returns the previous node's socket at this address, or else a new one. It stays open until [`Self::close`].
    pub fn bind<S: AsFd + From<OwnedFd>>(
        &self,
        transport: Transport,
        address: SocketAddr,
        bind: impl Fn(SocketAddr) -> io::Result<S>,
    ) -> io::Result<S> {
        let Some(mut table) = self.table() else { return bind(address) };
        let inherited = table.inherited.remove(&(transport, address));
        let socket = match inherited.map_or_else(|| bind(address), |socket| Ok(socket.into())) {
            // The port may have been bound to another address before, or closed a moment ago.
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                table.drop_inherited(|(other, at)| other == transport && at.port() == address.port());
                if !table.is_sent {
                    table.send()?;
                }
                bind(address)?
            }
            socket => socket?,
        };
        let copy = socket.as_fd().try_clone_to_owned()?;
        table.used.extend(key_of(&copy).map(|key| (key, copy)));
        table.is_sent = false;
        Ok(socket)
    }

    pub fn close(&self, transport: Transport, address: SocketAddr) {
        if let Some(mut table) = self.table() {
            table.is_sent &= table.used.remove(&(transport, address)).is_none();
        }
    }

    /// Closes the sockets of the previous node that this one has not asked for.
    pub fn close_unused(&self) {
        if let Some(mut table) = self.table() {
            table.drop_inherited(|_| true);
        }
    }

    /// Brings the keeper of a node that serves up to date. If none runs, `start` gets the standard input for a new one.
    pub fn deposit(
        &self,
        notices: Vec<Notice>,
        start: impl FnOnce(OwnedFd) -> io::Result<()>,
    ) -> io::Result<()> {
        let Some(mut table) = self.table() else { return Ok(()) };
        table.keeper.take_if(|keeper| !keeper.is_open());
        if table.keeper.is_none() && table.connect().is_err() {
            start(channel::listen(&table.directory)?.into())?;
            table.connect()?;
        }
        if table.is_sent && table.is_serving && table.notices == notices {
            return Ok(());
        }
        table.is_serving = true;
        table.notices = notices;
        table.send()
    }

    /// Takes what the previous node has left with [`Self::leave_parcel`].
    ///
    /// # Errors
    /// If the parcel is not complete. Its descriptors are closed then.
    pub fn take_parcel(&self) -> io::Result<Option<Parcel>> {
        let Some(mut table) = self.table() else { return Ok(None) };
        let Some(packed) = table.parcel.take() else { return Ok(None) };
        table.is_sent = false;
        Parcel::unpack(&packed)
    }

    /// Has the keeper hold a parcel for the next node. Its descriptors are closed if none comes.
    ///
    /// # Errors
    /// If no keeper runs, or the kernel refuses so many descriptors. They are closed then.
    pub fn leave_parcel(&self, parcel: Parcel) -> io::Result<()> {
        let Some(mut table) = self.table().filter(|table| table.keeper.is_some()) else {
            return Err(io::Error::new(io::ErrorKind::NotConnected, "no socket keeper runs"));
        };
        table.parcel = Some(parcel.pack()?);
        table.send().inspect_err(|_| table.parcel = None)
    }

    /// Ends the keeper, because no node will come for the sockets.
    pub fn dismiss(&self) -> io::Result<()> {
        let Some(mut table) = self.table() else { return Ok(()) };
        let keeper = table.keeper.take();
        *table = Table { is_dismissed: true, ..Table::default() };
        Table { keeper, ..Table::default() }.send()
    }
}
