//! Storage for hashes and sets. Both are stored as a map from names to values; in a set, the values are empty.
//!
//! A small dictionary is *packed*: its fields are kept in the header, in insertion order, so that any command reads
//! and writes a single row. Once the dictionary grows too large, each field is moved to its own [`hashed`] row. The
//! fields are never moved back into the header.
//!
//! Every write logs the whole header, so only a very small one is changed in place. The command that *creates* a
//! dictionary packs more. The first later change of a field unpacks it, and so does a second TTL of its key.
//!
//! Redis returns the fields of a small hash, a *listpack*, in insertion order, and applications rely on it. The rows of
//! such a hash are therefore sorted by their [`Row::sequence`] when all of them are read.
//!
//! A field of a hash that is past its [deadline](super::deadlines) stays until the cleanup removes it, but is hidden.

use super::Collection;
use super::deadlines::Deadlines;
use super::hashed::{self, SMALL_COLLECTION_LEN, ScanOptions, pick};
use super::members::Row;
use super::packed::{Packed, Place};
use crate::encoding::codec::Blob;
use crate::kv::model::entry::Change;
use crate::kv::model::number::parse_integer;
use crate::kv::model::{Failure, Key, NotifyFlags, Reply, malformed};
use crate::kv::txn::{KeyEntry, Txn};
use crate::store::record::ValueType;
use std::ops::ControlFlow;

/// The maximum number of fields in a packed dictionary. Its size is limited by [`Collection::packing_limit`].
const MAX_PACKED_FIELDS: usize = 128;
/// Reading this many packed fields costs as much as looking up a row.
const PACKED_FIELDS_PER_ROW: u64 = 4;
/// The limits of a listpack in Redis: the number of fields, and the length of a name or a value.
pub(crate) const MAX_LISTPACK_FIELDS: u64 = 512;
pub(crate) const MAX_LISTPACK_VALUE: u64 = 64;
/// The rows of the largest listpack take this multiple of the default size of a packed dictionary.
const LISTPACK_SIZE_FACTOR: u64 = 67;
/// Redis returns a set of up to this many integers in one page.
const MAX_INTSET_LEN: u64 = 512;

/// A field of a dictionary. The value is read on demand.
#[derive(Debug, Clone)]
pub(crate) struct Field {
    pub(crate) name: Blob,
    location: Location,
}

#[derive(Debug, Clone)]
enum Location {
    Packed(Blob),
    Row(Row),
}

impl Field {
    fn packed((name, value): (Blob, Blob)) -> Field {
        Field { name, location: Location::Packed(value) }
    }

    fn of_row(txn: &Txn<'_>, row: Row) -> Result<Field, Failure> {
        Ok(Field { name: hashed::name_of(txn, &row)?, location: Location::Row(row) })
    }

    /// Orders fields as their rows are stored, in which order they are the fastest to change.
    pub(crate) fn position(&self) -> u64 {
        if let Location::Row(row) = &self.location { hashed::position_of(row) } else { 0 }
    }

    /// Returns the size of the value in bytes.
    pub(crate) fn size(&self) -> u64 {
        match &self.location {
            Location::Packed(value) => value.len() as u64,
            Location::Row(row) => row.size(),
        }
    }

    pub(crate) fn value(&self, txn: &Txn<'_>) -> Result<Blob, Failure> {
        match &self.location {
            Location::Packed(value) => Ok(value.clone()),
            Location::Row(row) => row.value(txn),
        }
    }

    pub(crate) fn name_reply(&self, txn: &Txn<'_>) -> Result<Reply, Failure> {
        txn.bulk(self.name.clone())
    }

    pub(crate) fn value_reply(&self, txn: &Txn<'_>) -> Result<Reply, Failure> {
        match &self.location {
            Location::Packed(value) => txn.bulk(value.clone()),
            Location::Row(row) => row.reply(txn),
        }
    }
}

/// An open hash or set. It is empty if the key does not exist.
#[derive(Debug)]
pub(crate) struct Dictionary<'k, const IS_SET: bool> {
    stored: Collection<'k, Packed<IS_SET>>,
    /// The number of stored fields that have expired.
    expired: u64,
}

impl<'k, const IS_SET: bool> Dictionary<'k, IS_SET> {
    pub(crate) fn open(txn: &mut Txn<'_>, key: &'k Key) -> Result<Self, Failure> {
        txn.lookup(key).and_then(|entry| Self::from_entry(txn, entry))
    }

    pub(crate) fn from_entry(txn: &Txn<'_>, entry: KeyEntry<'k>) -> Result<Self, Failure> {
        let mut dictionary = Dictionary { stored: Collection::from_entry(txn, entry)?, expired: 0 };
        if dictionary.stored.field_expiry.as_ref().is_some_and(|fields| txn.is_past(fields.first)) {
            let count_until = |time| dictionary.deadlines().count_until(txn, &dictionary.stored.tree, time);
            let expired = count_until(txn.now())?;
            if expired > count_until(txn.logged_clock())? {
                txn.environment.saw_unlogged_expiry.set(true);
            }
            dictionary.expired = expired;
        }
        Ok(dictionary)
    }

    /// Returns an empty dictionary that replaces the key's value when it is saved.
    pub(crate) fn replace(txn: &mut Txn<'_>, key: &'k Key) -> Result<Self, Failure> {
        Ok(Dictionary { stored: Collection::replace(txn, key)?, expired: 0 })
    }

    pub(crate) fn len(&self) -> u64 {
        self.stored.len().saturating_sub(self.expired)
    }

    fn deadlines(&self) -> Deadlines {
        Deadlines { offset: self.stored.field_expiry.as_ref().map_or(0, |fields| fields.offset) }
    }

    /// Returns when a field expires, on the group clock.
    pub(crate) fn deadline(&self, txn: &Txn<'_>, name: &[u8]) -> Result<Option<u64>, Failure> {
        self.deadlines().get(txn, &self.stored.tree, name)
    }

    /// Sets when a field expires. The field must exist, and is removed if the time [is past](Txn::is_past).
    pub(crate) fn set_deadline(
        &mut self,
        txn: &mut Txn<'_>,
        name: &[u8],
        deadline: Option<u64>,
    ) -> Result<(), Failure> {
        match deadline {
            Some(time) if txn.is_past(time) => return self.remove(txn, name).map(drop),
            // The name is in its row, and twice in the tree.
            Some(_) => txn.check_item([name.len(); 3])?,
            None => {}
        }
        self.unpack_if_large(txn)?;
        self.deadlines().set(txn, &mut self.stored.tree, name, deadline)
    }

    fn has_expired(&self, txn: &Txn<'_>, name: &[u8]) -> Result<bool, Failure> {
        Ok(self.expired > 0 && self.deadline(txn, name)?.is_some_and(|time| txn.is_past(time)))
    }

    fn without_expired(&self, txn: &Txn<'_>, fields: Vec<Field>) -> Result<Vec<Field>, Failure> {
        if self.expired == 0 {
            return Ok(fields);
        }
        let live = |field: Field| Ok((!self.has_expired(txn, &field.name)?).then_some(field));
        fields.into_iter().map(live).filter_map(Result::transpose).collect()
    }

    /// Removes up to `limit` expired fields, and saves the hash. Returns their number.
    pub(in crate::kv::txn) fn remove_expired(
        mut self,
        txn: &mut Txn<'_>,
        limit: usize,
    ) -> Result<usize, Failure> {
        let mut removed = 0;
        while self.expired > 0 && removed < limit && (removed == 0 || !txn.is_half_spent()) {
            let (_, name) = self.deadlines().at(txn, &self.stored.tree, 0)?;
            self.discard(txn, &name)?;
            self.expired -= 1;
            removed += 1;
        }
        self.stored.change = Change::FieldsExpired;
        txn.without_growth(|txn| self.save(txn, "hexpired")).map(|()| removed)
    }

    pub(crate) fn is_packed(&self) -> bool {
        self.stored.members.len() == 0
    }

    /// Returns the memory that the packed fields take once they are decoded, in bytes.
    pub(crate) fn packed_memory(&self) -> u64 {
        (self.packed().len() * size_of::<(Blob, Blob)>() + self.packed().size()) as u64
    }

    /// It is empty if the fields are stored in rows.
    fn packed(&self) -> &Packed<IS_SET> {
        &self.stored.state
    }

    /// Returns all fields in insertion order, if the dictionary is packed or not larger than a listpack can be.
    fn in_order(&self, txn: &Txn<'_>) -> Result<Option<Vec<Field>>, Failure> {
        if self.is_packed() {
            return self.packed_fields(txn).map(Some);
        }
        let max_bytes = LISTPACK_SIZE_FACTOR * txn.config().max_packed_bytes as u64;
        if IS_SET || self.stored.len() > MAX_LISTPACK_FIELDS || self.stored.members.size() > max_bytes {
            return Ok(None);
        }
        let mut rows = Vec::with_capacity(self.len() as usize);
        self.stored.members.scan(txn, &[], |row| {
            rows.push((row.sequence()?, row));
            Ok(ControlFlow::Continue(()))
        })?;
        rows.sort_by_cached_key(|(sequence, _)| *sequence);
        let fields = rows.into_iter().map(|(_, row)| Field::of_row(txn, row)).collect::<Result<_, _>>()?;
        self.without_expired(txn, fields).map(Some)
    }

    /// Returns all fields if Redis would store them as a listpack or an intset.
    fn as_compact(&self, txn: &Txn<'_>) -> Result<Option<Vec<Field>>, Failure> {
        let is_short = |field: &Field| field.size().max(field.name.len() as u64) <= MAX_LISTPACK_VALUE;
        if !IS_SET {
            return Ok(self.in_order(txn)?.filter(|fields| fields.iter().all(is_short)));
        }
        let intset = self.as_intset(txn)?;
        if intset.is_some() || self.len() > SMALL_COLLECTION_LEN {
            return Ok(intset);
        }
        let mut members = Vec::new();
        self.for_each(txn, |member| {
            if !is_short(&member) {
                return Ok(ControlFlow::Break(()));
            }
            members.push(member);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok((members.len() as u64 == self.len()).then_some(members))
    }

    /// Returns the members if this is a set that Redis would store as an intset.
    pub(crate) fn as_intset(&self, txn: &Txn<'_>) -> Result<Option<Vec<Field>>, Failure> {
        if !IS_SET || self.len() > MAX_INTSET_LEN {
            return Ok(None);
        }
        let mut members = Vec::new();
        self.for_each(txn, |member| {
            let Some(integer) = parse_integer(&member.name) else { return Ok(ControlFlow::Break(())) };
            members.push((integer, member));
            Ok(ControlFlow::Continue(()))
        })?;
        members.sort_unstable_by_key(|(integer, _)| *integer);
        Ok((members.len() as u64 == self.len())
            .then(|| members.into_iter().map(|(_, member)| member).collect()))
    }

    fn find_packed(&self, txn: &Txn<'_>, name: &[u8]) -> Result<Option<Place>, Failure> {
        txn.charge_rows(1)?;
        Ok(self.packed().find(name))
    }

    pub(crate) fn get(&self, txn: &Txn<'_>, name: &[u8]) -> Result<Option<Field>, Failure> {
        if self.has_expired(txn, name)? {
            return Ok(None);
        }
        if self.is_packed() {
            return Ok(self.find_packed(txn, name)?.map(|place| Field::packed(self.packed().get(place))));
        }
        self.stored
            .members
            .get(txn, &hashed::subkey(txn, name)?)?
            .map(|row| Field::of_row(txn, row))
            .transpose()
    }

    pub(crate) fn contains(&self, txn: &Txn<'_>, name: &[u8]) -> Result<bool, Failure> {
        Ok(self.get(txn, name)?.is_some())
    }

    /// Sets a field, and returns whether it is new. An existing field keeps its deadline.
    pub(crate) fn insert(&mut self, txn: &mut Txn<'_>, name: &Blob, value: Blob) -> Result<bool, Failure> {
        txn.check_element(name, &value)?;
        if self.has_expired(txn, name)? {
            self.discard(txn, name)?;
            self.expired -= 1;
            txn.notify(NotifyFlags::HASH, "hexpired", self.stored.key())?;
        }
        if self.is_packed() {
            if let Some(is_new) = self.insert_packed(txn, name, &value)? {
                return Ok(is_new);
            }
            self.unpack(txn)?;
        }
        let subkey = hashed::subkey(txn, name)?;
        match self.stored.members.get(txn, &subkey)? {
            None => self.stored.members.insert(txn, &subkey, value).map(|()| true),
            Some(_) if IS_SET => Ok(false),
            Some(old) => {
                self.stored.members.update(txn, &subkey, (old.size(), old.sequence()?), value).map(|()| false)
            }
        }
    }

    /// Returns whether the field is new, or `None` if it does not fit.
    fn insert_packed(
        &mut self,
        txn: &mut Txn<'_>,
        name: &[u8],
        value: &[u8],
    ) -> Result<Option<bool>, Failure> {
        txn.require_disk_space();
        let place = self.find_packed(txn, name)?;
        let is_new = place.is_none();
        if IS_SET && !is_new {
            return Ok(Some(false));
        }
        let size = self.packed().size() + name.len() + value.len() - place.as_ref().map_or(0, Place::size);
        if self.packed().len() + usize::from(is_new) > MAX_PACKED_FIELDS
            || size > self.stored.packing_limit(txn)
        {
            return Ok(None);
        }
        match place {
            Some(place) => self.stored.state.set_value(place, value),
            None => self.stored.state.push(name, value),
        }
        Ok(Some(is_new))
    }

    /// Returns whether the header was too large to be written again.
    fn unpack_if_large(&mut self, txn: &mut Txn<'_>) -> Result<bool, Failure> {
        let is_large = self.packed().size() > self.stored.packing_limit(txn);
        if is_large {
            txn.without_growth(|txn| self.unpack(txn))?;
        }
        Ok(is_large)
    }

    /// Prepares for a TTL that is renewed again and again, as that of a session is. Returns the current entry.
    fn unpack_for_renewals(txn: &mut Txn<'_>, entry: KeyEntry<'k>) -> Result<KeyEntry<'k>, Failure> {
        let mut dictionary = Self::from_entry(txn, entry.clone())?;
        if !dictionary.unpack_if_large(txn)? {
            return Ok(entry);
        }
        dictionary.stored.change = Change::TtlChanged;
        txn.without_growth(|txn| dictionary.stored.save(txn))?;
        txn.lookup(entry.key())
    }

    /// Gives each packed field a row.
    fn unpack(&mut self, txn: &mut Txn<'_>) -> Result<(), Failure> {
        let packed = std::mem::take(&mut self.stored.state);
        for (name, value) in packed.places().map(|place| packed.get(place)) {
            let subkey = hashed::subkey(txn, &name)?;
            self.stored.members.insert(txn, &subkey, value)?;
        }
        Ok(())
    }

    /// Removes a field, and returns whether it existed.
    pub(crate) fn remove(&mut self, txn: &mut Txn<'_>, name: &[u8]) -> Result<bool, Failure> {
        txn.withdraw(self.stored.key(), Some(name));
        Ok(!self.has_expired(txn, name)? && self.discard(txn, name)?)
    }

    /// Like [`Dictionary::remove`], without a second lookup. The `field` must still exist.
    pub(crate) fn remove_found(&mut self, txn: &mut Txn<'_>, field: &Field) -> Result<(), Failure> {
        let Location::Row(row) = &field.location else { return self.remove(txn, &field.name).map(drop) };
        txn.withdraw(self.stored.key(), Some(&field.name));
        self.deadlines().set(txn, &mut self.stored.tree, &field.name, None)?;
        let subkey = row.subkey_after(txn, 0)?;
        self.stored.members.remove(txn, &subkey, row.size())
    }

    /// Like [`Dictionary::remove`], but also for a field that has expired.
    fn discard(&mut self, txn: &mut Txn<'_>, name: &[u8]) -> Result<bool, Failure> {
        self.deadlines().set(txn, &mut self.stored.tree, name, None)?;
        if self.is_packed() {
            let Some(place) = self.find_packed(txn, name)? else { return Ok(false) };
            self.stored.state.remove(place);
            return Ok(true);
        }
        let subkey = hashed::subkey(txn, name)?;
        let Some(row) = self.stored.members.get(txn, &subkey)? else { return Ok(false) };
        self.stored.members.remove(txn, &subkey, row.size()).map(|()| true)
    }

    /// Removes the given fields, and saves the dictionary if it changed. Replies with the number of fields removed.
    pub(crate) fn remove_and_save(mut self, txn: &mut Txn<'_>, names: &[Blob]) -> Result<Reply, Failure> {
        let before = self.len();
        names.iter().try_for_each(|name| self.remove(txn, name).map(drop))?;
        let removed = before - self.len();
        if removed > 0 {
            self.save(txn, if IS_SET { "srem" } else { "hdel" })?;
        }
        Ok(Reply::Integer(removed as i64))
    }

    fn packed_fields(&self, txn: &Txn<'_>) -> Result<Vec<Field>, Failure> {
        txn.charge_rows(self.len().div_ceil(PACKED_FIELDS_PER_ROW))?;
        let packed = self.packed();
        let mut fields = Vec::with_capacity(packed.len());
        fields.extend(packed.places().map(|place| Field::packed(packed.get(place))));
        self.without_expired(txn, fields)
    }

    /// Visits the members of a set.
    pub(crate) fn for_each(
        &self,
        txn: &Txn<'_>,
        mut visit: impl FnMut(Field) -> Result<ControlFlow<()>, Failure>,
    ) -> Result<(), Failure> {
        if !self.is_packed() {
            return self.stored.members.scan(txn, &[], |row| visit(Field::of_row(txn, row)?));
        }
        for field in self.packed_fields(txn)? {
            if visit(field)?.is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Converts the fields from `cursor` on, of which there are `count`, until `is_full` returns `true`. Advances both
    /// numbers past these fields.
    pub(crate) fn read_piece<T>(
        &self,
        txn: &Txn<'_>,
        (cursor, count): (&mut u64, &mut u64),
        is_full: &dyn Fn() -> bool,
        convert: impl Fn(&Field) -> Result<T, Failure>,
    ) -> Result<Vec<T>, Failure> {
        let mut items = Vec::with_capacity((*count).min(1024) as usize);
        let next = if let Some(fields) = self.in_order(txn)? {
            fields.iter().try_for_each(|field| convert(field).map(|item| items.push(item)))?;
            None
        } else {
            hashed::read_from(txn, &self.stored.members, *cursor, |row| {
                let field = Field::of_row(txn, row)?;
                if self.has_expired(txn, &field.name)? {
                    return Ok(false);
                }
                items.push(convert(&field)?);
                // Only expired fields may follow the last one.
                Ok(is_full() && (items.len() as u64) < *count)
            })?
        };
        *count = count.checked_sub(items.len() as u64).ok_or_else(malformed)?;
        *cursor = next.unwrap_or_default();
        if next.is_some() == (*count > 0) { Ok(items) } else { Err(malformed()) }
    }

    /// Returns the next cursor and a page of fields. As in Redis, the compact encodings have a single page.
    pub(crate) fn scan(&self, txn: &Txn<'_>, options: &ScanOptions) -> Result<(u64, Vec<Field>), Failure> {
        let name = |field: &Field| field.name.clone();
        let (cursor, fields) = if options.cursor == 0
            && let Some(fields) = self.as_compact(txn)?
        {
            (0, fields)
        } else if self.is_packed() {
            hashed::page_of(self.packed_fields(txn)?, options, name)
        } else {
            let (cursor, rows) = hashed::scan(txn, &self.stored.members, options)?;
            let fields = rows.into_iter().map(|row| Field::of_row(txn, row)).collect::<Result<_, _>>()?;
            return Ok((cursor, self.without_expired(txn, fields)?));
        };
        Ok((cursor, options.filter(txn, fields, |field| Ok(name(field)))?))
    }

    /// Returns random fields, as described for [`pick`].
    pub(crate) fn sample(&self, txn: &Txn<'_>, count: i64) -> Result<Vec<Field>, Failure> {
        if self.is_packed() && self.expired > 0 {
            return pick(txn, self.packed_fields(txn)?, count);
        }
        if self.is_packed() {
            txn.charge_rows(1)?;
            let places = pick(txn, self.packed().places().collect(), count)?;
            return Ok(places.into_iter().map(|place| Field::packed(self.packed().get(place))).collect());
        }
        let is_live =
            |row: &Row| Ok(self.expired == 0 || !self.has_expired(txn, &hashed::name_of(txn, row)?)?);
        let rows = hashed::sample_among(txn, &self.stored.members, self.len(), is_live, count)?;
        rows.into_iter().map(|row| Field::of_row(txn, row)).collect()
    }

    pub(crate) fn save(mut self, txn: &mut Txn<'_>, event: &'static str) -> Result<(), Failure> {
        if self.len() == 0 && self.expired > 0 {
            txn.notify(NotifyFlags::HASH, event, self.stored.key())?;
            return self.destroy(txn);
        }
        let summary = self.deadlines().summarize(txn, &self.stored.tree, self.stored.len())?;
        self.stored.field_expiry = summary.map(Box::new);
        self.unpack_if_large(txn)?;
        self.stored.save_as(txn, event)
    }

    pub(crate) fn destroy(self, txn: &mut Txn<'_>) -> Result<(), Failure> {
        self.stored.destroy(txn)
    }
}

/// Call this before replacing the TTL of `entry`, and use the entry that it returns.
pub(crate) fn before_renewal<'k>(txn: &mut Txn<'_>, entry: KeyEntry<'k>) -> Result<KeyEntry<'k>, Failure> {
    match entry.meta().map(|meta| meta.value_type) {
        Some(ValueType::Hash) => Dictionary::<false>::unpack_for_renewals(txn, entry),
        Some(ValueType::Set) => Dictionary::<true>::unpack_for_renewals(txn, entry),
        _ => Ok(entry),
    }
}
