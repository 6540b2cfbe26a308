//! Cuts off the end of a store's logs that was never durable, or says that something durable is missing.
//!
//! RocksDB numbers what it writes, and the logs together are one sequence. The part that can be read from its beginning
//! without a gap is what a restart keeps, and makes durable first. Whether more than that was durable is told by the note beside
//! the logs ([`super::Reached`]) and by what can be read behind the gap: whoever wrote it knew how far the disk had come.

use super::entries::{Met, read};
use super::manifest::Manifest;
use super::reached::{self, Reached};
use std::fmt;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// What a write begins with, as RocksDB's log data, where writes wait for a sync together: up to which sequence number all
/// was durable before it was written. A write without it was begun when all before it were durable.
pub fn mark(durable: u64) -> [u8; 8] {
    durable.to_be_bytes()
}

/// Why a store is not to be opened.
#[derive(Debug)]
pub enum Unfit {
    /// Something is missing that was reported durable. Nothing was changed.
    Damaged(String),
    Io(io::Error),
}

impl From<io::Error> for Unfit {
    fn from(error: io::Error) -> Unfit {
        Unfit::Io(error)
    }
}

impl fmt::Display for Unfit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Unfit::Damaged(why) => f.write_str(why),
            Unfit::Io(error) => write!(f, "its write-ahead log cannot be put in order: {error}"),
        }
    }
}

/// A closed store whose logs are in order. Nobody else opens it meanwhile.
#[derive(Debug)]
pub struct Mended {
    folder: PathBuf,
    note: File,
    /// Up to which sequence number the store must come when it is opened.
    end: u64,
}

/// Puts the logs of a closed store in order. A folder without a store is none that is damaged.
pub fn mend(folder: &Path) -> Result<Mended, Unfit> {
    let note = reached::lock(folder, reached::NAME)?;
    let noted = reached::read(&note)?;
    let end = match Manifest::find(folder)? {
        Some(manifest) => mend_logs(folder, manifest, noted)?,
        None => noted.unwrap_or(0),
    };
    Ok(Mended {
        folder: folder.to_path_buf(),
        note,
        end,
    })
}

impl Mended {
    /// Compares the open store with what its logs held, and begins its note.
    pub fn opened(self, found: u64) -> Result<Reached, Unfit> {
        let end = self.end;
        if found < end {
            let why = format!("its logs came as far as {end} and it ends at {found}");
            return Err(Unfit::Damaged(why));
        }
        self.begin_note(found)
    }

    /// The open store has the last write that its logs will ever get, and so all before it. Its sequence numbers go on without them, and
    /// the note says nothing any more.
    pub fn ended(self) -> Result<(), Unfit> {
        self.begin_note(0).map(drop)
    }

    fn begin_note(self, durable: u64) -> Result<Reached, Unfit> {
        let folder = self.folder;
        for entry in fs::read_dir(&folder)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == TORN) {
                fs::remove_file(path)?;
            }
        }
        Ok(Reached::begin(&folder, reached::NAME, self.note, durable)?)
    }
}

/// Tells up to which sequence number they hold everything.
fn mend_logs(folder: &Path, manifest: Manifest, noted: Option<u64>) -> Result<u64, Unfit> {
    let mut chain = Chain::new(&manifest, noted);
    for (number, path) in logs(folder)? {
        if number >= manifest.first_log {
            chain.follow(&path)?;
        }
    }
    let end = chain.end.unwrap_or(manifest.in_tables);
    if end < chain.durable {
        let place = match chain.cuts.first() {
            Some(cut) => format!("; {} cannot be read from byte {} on", cut.name(), cut.at),
            None => String::new(),
        };
        return Err(Unfit::Damaged(format!(
            "it came as far as {} and now ends at {end}{place}",
            chain.durable
        )));
    }
    if let Some(at) = manifest.hole.filter(|at| *at > 0) {
        let path = manifest.path;
        // For a person, should the store turn out to be damaged; it must not fail on a full disk.
        let _ = fs::copy(&path, torn(&path));
        keep_tables(folder)?;
        Cut { path, at }.apply()?;
    }
    for cut in &chain.cuts {
        cut.apply()?;
    }
    for kept in &chain.kept {
        kept.settle()?;
    }
    File::open(folder)?.sync_all()?;
    Ok(end)
}

const TORN: &str = "torn";

fn torn(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".");
    name.push(TORN);
    name.into()
}

/// RocksDB deletes the tables that a shortened manifest does not name, before a journal can tell that they were durable. So each has a
/// second name until the store is found whole, where the disk allows it.
fn keep_tables(folder: &Path) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "sst") {
            let _ = fs::hard_link(&path, torn(&path));
        }
    }
    Ok(())
}

/// The write-ahead logs by number, which is the order in which they were written.
fn logs(folder: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut logs = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        let is_log = path.extension().is_some_and(|extension| extension == "log");
        let number = path
            .file_stem()
            .and_then(|stem| stem.to_str()?.parse().ok());
        if let Some(number) = number.filter(|_| is_log) {
            logs.push((number, path));
        }
    }
    logs.sort_unstable();
    Ok(logs)
}

/// From where on a file is given up.
struct Cut {
    path: PathBuf,
    at: u64,
}

impl Cut {
    /// Durable before RocksDB writes anything: else the old end could come back behind new writes. A file of which nothing
    /// is kept is put aside whole.
    fn apply(&self) -> io::Result<()> {
        let Cut { path, at } = self;
        let file = File::options().write(true).open(path)?;
        let dropped = file.metadata()?.len().saturating_sub(*at);
        if dropped > 0 {
            tracing::warn!(
                file = self.name(),
                from = at,
                bytes = dropped,
                "the end of a log was never durable, as after a power cut, and is cut off"
            );
        }
        if *at == 0 {
            return fs::rename(path, torn(path));
        }
        file.set_len(*at)?;
        file.sync_all()
    }

    fn name(&self) -> String {
        let name = self.path.file_name().unwrap_or_default();
        name.to_string_lossy().into_owned()
    }
}

/// A log of which something is kept. A process that ended between a write and its sync left it to the page cache alone, and
/// RocksDB does not sync it when it opens.
struct Kept {
    path: PathBuf,
    /// The first write that was not noted as durable.
    doubtful: Option<u64>,
}

impl Kept {
    /// Makes it durable. Pages whose sync failed count as written, though they are not, so what is doubtful is written again.
    fn settle(&self) -> io::Result<()> {
        let file = File::options().read(true).write(true).open(&self.path)?;
        if let Some(from) = self.doubtful {
            match write_again(&file, from) {
                // Some file systems take new room for that. Then the sync alone has to do.
                Err(error) if is_for_want_of_room(&error) => {}
                other => other?,
            }
        }
        file.sync_all()
    }
}

fn write_again(file: &File, mut at: u64) -> io::Result<()> {
    let mut bytes = vec![0; 1 << 20];
    loop {
        match file.read_at(&mut bytes, at)? {
            0 => return Ok(()),
            length => {
                file.write_all_at(&bytes[..length], at)?;
                at += length as u64;
            }
        }
    }
}

pub(crate) fn is_for_want_of_room(error: &io::Error) -> bool {
    let kind = error.kind();
    kind == io::ErrorKind::StorageFull || kind == io::ErrorKind::QuotaExceeded
}

/// The logs read one after the other.
struct Chain {
    /// The last sequence number that can be read from the beginning without a gap; `None`: nothing was read yet.
    end: Option<u64>,
    /// No write was taken yet.
    fresh: bool,
    /// The logs begin with what cannot be read. Then the end is what the manifest said last, and that may have been said when they
    /// had begun already.
    supposed: bool,
    in_tables: u64,
    /// `None`: the store never had a note. That is how the managers of the first release left theirs, which synced several writes
    /// together and marked none.
    noted: Option<u64>,
    /// Up to where everything is proven to have been durable.
    durable: u64,
    cuts: Vec<Cut>,
    kept: Vec<Kept>,
}

impl Chain {
    fn new(manifest: &Manifest, noted: Option<u64>) -> Chain {
        Chain {
            // What stood behind the hole may have told that the tables hold more.
            end: manifest.hole.map(|_| manifest.in_tables),
            fresh: true,
            supposed: false,
            in_tables: manifest.in_tables,
            noted,
            durable: noted.unwrap_or(0),
            cuts: Vec::new(),
            kept: Vec::new(),
        }
    }

    fn follow(&mut self, path: &Path) -> io::Result<()> {
        let mut hole: Option<u64> = None;
        let mut doubtful: Option<u64> = None;
        let mut first = true;
        read(File::open(path)?, |met| match met {
            Met::Hole { at } => {
                hole = hole.or(Some(at));
                self.supposed |= self.fresh;
                self.end = self.end.or(Some(self.in_tables));
            }
            // Too short to tell whether it has a mark.
            Met::Begun { head, .. } if head.len() < MARKED_BYTES => {}
            Met::Begun { at, head } | Met::Entry { at, head } if hole.is_some() => {
                let hidden = at.saturating_sub(hole.unwrap_or(at));
                let write = Write::read(head).filter(|write| self.could_follow(write, hidden));
                self.learn(write, hidden > 0);
            }
            Met::Begun { .. } => {}
            Met::Entry { at, head } => {
                let write = Write::read(head);
                self.learn(write, true);
                if !self.goes_on(write, first) {
                    hole = Some(at);
                } else if self.end > self.noted {
                    doubtful = doubtful.or(Some(at));
                }
                first = false;
            }
        })?;
        if hole != Some(0) {
            let path = path.to_path_buf();
            self.kept.push(Kept { path, doubtful });
        }
        if let Some(at) = hole {
            let path = path.to_path_buf();
            self.cuts.push(Cut { path, at });
        }
        Ok(())
    }

    /// Takes a write that follows what was read; `false`: something is missing before it.
    fn goes_on(&mut self, write: Option<Write>, first: bool) -> bool {
        let Some(write) = write else {
            return false;
        };
        let next = self.end.map(|end| end.saturating_add(1));
        // A log may begin with a write that stands in the one before, too, where it failed.
        let follows = next.is_none_or(|next| write.first == next || first && write.first < next);
        if follows {
            self.fresh = false;
            let after = write.first.saturating_add(u64::from(write.count));
            self.end = Some(after.saturating_sub(1));
        }
        follows
    }

    /// Whether a write can be one of this store behind so many bytes that cannot be read. A value may hold bytes that look
    /// like a write; each sequence number takes more than a byte of the log.
    fn could_follow(&self, write: &Write, hidden: u64) -> bool {
        let end = self.end.unwrap_or(self.in_tables);
        write.first <= end.saturating_add(hidden).saturating_add(1)
    }

    /// `behind`: where the logs begin with what cannot be read, this write stands behind it, and is not itself torn there.
    fn learn(&mut self, write: Option<Write>, behind: bool) {
        let Some(write) = write else {
            return;
        };
        if self.supposed {
            // What cannot be read took one number at least.
            let before = write.first.saturating_sub(1 + u64::from(behind));
            self.end = self.end.map(|end| end.min(before));
        }
        let unmarked = self.noted.map(|_| write.first.saturating_sub(1));
        let durable = write.mark.or(unmarked).unwrap_or(0);
        self.durable = self.durable.max(durable);
    }
}

/// The head of a write with its mark: number, count, kind and length of the mark, the mark.
const MARKED_BYTES: usize = 8 + 4 + 2 + 8;

/// The head of a RocksDB write: its first sequence number, how many it takes, and its mark.
#[derive(Clone, Copy)]
struct Write {
    first: u64,
    count: u32,
    mark: Option<u64>,
}

impl Write {
    fn read(head: &[u8]) -> Option<Write> {
        let (first, rest) = head.split_first_chunk::<8>()?;
        let (count, rest) = rest.split_first_chunk::<4>()?;
        // Log data of eight bytes.
        let mark = rest
            .strip_prefix(&[3, 8])
            .and_then(|rest| rest.first_chunk());
        Some(Write {
            first: u64::from_le_bytes(*first),
            count: u32::from_le_bytes(*count),
            mark: mark.map(|mark| u64::from_be_bytes(*mark)),
        })
    }
}
