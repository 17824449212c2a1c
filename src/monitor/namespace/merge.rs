//! A double-ended iterator that merges two sorted sequences of key-value pairs.

use std::cmp::Ordering;

use crate::store::{Slice, StoreError};

/// The merge of two sorted iterators. If both have a key, the second one's value is used.
pub(super) struct Merged<A: Iterator, B: Iterator> {
    below: BothEnds<A>,
    above: BothEnds<B>,
}

type Found<V> = Result<(Slice, V), StoreError>;

impl<V, A, B> Merged<A, B>
where
    A: DoubleEndedIterator<Item = Found<V>>,
    B: DoubleEndedIterator<Item = Found<V>>,
{
    pub(super) fn new(below: A, above: B) -> Self {
        Self { below: BothEnds::new(below), above: BothEnds::new(above) }
    }

    fn step(&mut self, end: End) -> Option<Found<V>> {
        let order = match (self.below.peek(end), self.above.peek(end)) {
            (None, _) => Ordering::Greater,
            (_, None) | (Some(Err(_)), _) => Ordering::Less,
            (_, Some(Err(_))) => Ordering::Greater,
            (Some(Ok((below, _))), Some(Ok((above, _)))) => match end {
                End::Front => below.cmp(above),
                End::Back => above.cmp(below),
            },
        };
        if order == Ordering::Less {
            return self.below.pop(end);
        }
        if order == Ordering::Equal {
            self.below.pop(end);
        }
        self.above.pop(end)
    }
}

impl<V, A, B> Iterator for Merged<A, B>
where
    A: DoubleEndedIterator<Item = Found<V>>,
    B: DoubleEndedIterator<Item = Found<V>>,
{
    type Item = Found<V>;

    fn next(&mut self) -> Option<Self::Item> {
        self.step(End::Front)
    }
}

impl<V, A, B> DoubleEndedIterator for Merged<A, B>
where
    A: DoubleEndedIterator<Item = Found<V>>,
    B: DoubleEndedIterator<Item = Found<V>>,
{
    fn next_back(&mut self) -> Option<Self::Item> {
        self.step(End::Back)
    }
}

#[derive(Clone, Copy)]
enum End {
    Front,
    Back,
}

/// An iterator that can be peeked into at both ends.
struct BothEnds<I: Iterator> {
    inner: I,
    front: Option<I::Item>,
    back: Option<I::Item>,
}

impl<I: DoubleEndedIterator> BothEnds<I> {
    fn new(inner: I) -> Self {
        Self { inner, front: None, back: None }
    }

    fn peek(&mut self, end: End) -> Option<&I::Item> {
        match end {
            End::Front => {
                if self.front.is_none() {
                    self.front = self.inner.next().or_else(|| self.back.take());
                }
                self.front.as_ref()
            }
            End::Back => {
                if self.back.is_none() {
                    self.back = self.inner.next_back().or_else(|| self.front.take());
                }
                self.back.as_ref()
            }
        }
    }

    fn pop(&mut self, end: End) -> Option<I::Item> {
        self.peek(end)?;
        match end {
            End::Front => self.front.take(),
            End::Back => self.back.take(),
        }
    }
}
