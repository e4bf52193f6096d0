//! A map for the tables that stay small.

use std::borrow::Borrow;
use std::sync::Arc;

/// A sorted list that clones share. The first change after a clone copies the list, which costs little beside the
/// disk write of that change. An `OrdMap` copies less, but takes several times as long to compile for each table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SortedMap<K, V>(Arc<Vec<(K, V)>>);

impl<K, V> Default for SortedMap<K, V> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<K: Ord + Clone, V: Clone> SortedMap<K, V> {
    pub(super) fn entries(&self) -> &[(K, V)] {
        &self.0
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &K> {
        self.0.iter().map(|(key, _)| key)
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &V> {
        self.0.iter().map(|(_, value)| value)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The index of the key, or as the error the index at which it would be inserted.
    fn search<Q: Ord + ?Sized>(&self, key: &Q) -> Result<usize, usize>
    where
        K: Borrow<Q>,
    {
        self.0.binary_search_by(|(other, _)| other.borrow().cmp(key))
    }

    pub(super) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let Ok(index) = self.search(key) else { return None };
        Some(&self.0[index].1)
    }

    pub(super) fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    /// Returns the value that the key had before.
    pub(super) fn insert(&mut self, key: K, value: V) -> Option<V> {
        let (found, entries) = (self.search(&key), Arc::make_mut(&mut self.0));
        match found {
            Ok(index) => return Some(std::mem::replace(&mut entries[index].1, value)),
            Err(index) => entries.insert(index, (key, value)),
        }
        None
    }

    pub(super) fn remove(&mut self, key: &K) -> Option<V> {
        let Ok(index) = self.search(key) else { return None };
        Some(Arc::make_mut(&mut self.0).remove(index).1)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn map_behaves_like_a_btree_map_and_leaves_its_clones_alone(changes: Vec<(u8, Option<u8>)>) {
            let (mut map, mut expected) = (SortedMap::default(), BTreeMap::new());
            for (key, value) in changes {
                let (key, clone, before) = (key % 16, map.clone(), Vec::from_iter(expected.clone()));
                prop_assert_eq!(map.get(&key), expected.get(&key));
                match value {
                    Some(value) => prop_assert_eq!(map.insert(key, value), expected.insert(key, value)),
                    None => prop_assert_eq!(map.remove(&key), expected.remove(&key)),
                }
                prop_assert_eq!(clone.entries(), before);
            }
        }
    }
}
