// The codec's three kernels: each handles all peers' messages of one phase of an exchange.
#pragma once

#include "device/codec/launches.h"
#include "device/codec/tile_decoder.h"
#include "device/codec/tile_encoder.h"

namespace gradwire::device {

template <class Type>
GRADWIRE_DEVICE TileValues<Type> tile_values(const Batch& batch, u32 party, u32 tile) {
  const u64 first = batch.pieces.first_of(party, tile);
  return {
      batch.values + first * sizeof(typename Type::Word),
      0,
      batch.pieces.count_of(party, tile),
  };
}

GRADWIRE_DEVICE void note_lack(const Batch& batch) {
  if (batch.lacks != 0) *simt::at<u32>(batch.lacks) = 1;
}

template <class Type>
struct EncodeKernel {
  using Launch = EncodeLaunch;
  using Memory = EncoderMemory;

  GRADWIRE_DEVICE static void run(const Launch& launch, Memory& memory) {
    const Batch& batch = launch.batch;
    const u32 slot = simt::block() % batch.slots.count;
    const u32 tile = simt::block() / batch.slots.count;
    const u32 party = launch.encodes_own != 0 ? batch.slots.own : batch.slots.party_of(slot);
    auto* const message = simt::at<Pair>(batch.slots.address_of(slot));
    TileEncoder<Type> encoder(memory, tile_values<Type>(batch, party, tile));
    const u32 place = encoder.encode(message, [&](u32 words, bool is_last) {
      return simt::shuffle(simt::lane() == 0 ? allocate(launch, slot, words, is_last) : 0, 0);
    });
    if (simt::lane() == 0) reinterpret_cast<u32*>(message + 2)[tile] = place;
  }

 private:
  /// Tiles take their places in any order. The same counter tells which of them is the last, so no
  /// block waits for another.
  GRADWIRE_DEVICE static u32 allocate(const Launch& launch, u32 slot, u32 words, bool is_last) {
    const u32 tiles = launch.batch.pieces.tiles();
    u64* const counter = &simt::at<Counters>(launch.counters)->messages[slot];
    const u64 before = simt::atomic_add(counter, u64{is_last ? 1U : 0U} << 40U | words);
    const u32 place = first_place(tiles) + static_cast<u32>(before);
    if (is_last && before >> 40U == tiles - 1) {
      *counter = 0;
      finish_message(launch, slot, place + words);
    }
    return place;
  }

  GRADWIRE_DEVICE static void finish_message(const Launch& launch, u32 slot, u32 words) {
    const Batch& batch = launch.batch;
    auto* const header = simt::at<Header>(batch.slots.address_of(slot));
    header->words = words;
    header->count = batch.pieces.count;
    header->serial = batch.serial;
    header->dtype = static_cast<u16>(batch.dtype);
    if (const u32 tiles = batch.pieces.tiles(); tiles % 2 != 0)
      reinterpret_cast<u32*>(header + 1)[tiles] = 0;
    const u16 is_cut = words > launch.capacities[slot] ? 1 : 0;
    simt::at<Finding>(batch.findings)[slot] = {.words = words, .is_cut = is_cut, .is_damaged = 0};
    if (is_cut != 0) note_lack(batch);

    Counters& counters = *simt::at<Counters>(launch.counters);
    const u64 own = u64{is_cut} << 32U | 1U;
    const u64 all = simt::atomic_add(&counters.pieces, own) + own;
    if (static_cast<u32>(all) < batch.slots.count) return;
    // Each peer learns of any cut message, so that all of them decide alike.
    const bool has_halted = launch.follows_addition != 0 && counters.has_halted != 0;
    const u16 any_is_cut = all >> 32U != 0 || has_halted ? 1 : 0;
    counters.pieces = 0;
    counters.is_cut = any_is_cut;
    for (u32 each = 0; each < batch.slots.count; ++each)
      simt::at<Header>(batch.slots.address_of(each))->is_cut = any_is_cut;
  }
};

/// Returns the words of a received message, or 0 if it is not to be decoded.
GRADWIRE_DEVICE u32 usable_words(const Batch& batch, u32 slot, bool reports) {
  const Header header = *simt::at<Header>(batch.slots.address_of(slot));
  const bool is_expected = header.serial == batch.serial && header.count == batch.pieces.count &&
                           header.dtype == batch.dtype && header.words <= batch.slots.words &&
                           header.words >= first_place(batch.pieces.tiles());
  const u32 words = is_expected ? header.words : 0;
  if (reports) {
    Finding& finding = simt::at<Finding>(batch.findings)[slot];
    finding.words = words;
    finding.is_cut = header.is_cut;
    if (words == 0 || header.is_cut != 0) note_lack(batch);
  }
  return header.is_cut == 0 ? words : 0;
}

template <class Type, class Take>
GRADWIRE_DEVICE void decode_tile(const Batch& batch, u32 slot, u32 tile,
                                 DecoderMemory<Type>& memory, const Take& take) {
  const auto* const header = simt::at<Header>(batch.slots.address_of(slot));
  TileDecoder<Type> decoder(memory, reinterpret_cast<const Pair*>(header), header->words);
  const bool is_sound = decoder.decode(reinterpret_cast<const u32*>(header + 1)[tile], take);
  if (!is_sound && simt::lane() == 0) simt::at<Finding>(batch.findings)[slot].is_damaged = 1;
}

template <class Type>
struct DecodeKernel {
  using Launch = DecodeLaunch;
  using Memory = DecoderMemory<Type>;

  GRADWIRE_DEVICE static void run(const Launch& launch, Memory& memory) {
    const Batch& batch = launch.batch;
    const u32 slot = simt::block() % batch.slots.count;
    const u32 tile = simt::block() / batch.slots.count;
    if (usable_words(batch, slot, tile == 0 && simt::lane() == 0) == 0) return;
    const auto values = tile_values<Type>(batch, batch.slots.party_of(slot), tile);
    decode_tile(batch, slot, tile, memory,
                [&](u32 index, const Type::Eight& eight) { values.store(index, eight); });
  }
};

/// Decodes all peers' messages, and adds them and this party's values in the order of the rule.
/// Unless every party's messages are whole it changes nothing, so that the exchange can be
/// repeated.
template <class Type>
class AddKernel {
 public:
  using Launch = AddLaunch;
  struct Memory {
    DecoderMemory<Type> decoder;
    Quad sums[2][kEights];
  };

  GRADWIRE_DEVICE static void run(const Launch& launch, Memory& memory) {
    const Batch& batch = launch.batch;
    const u32 tile = simt::block();
    Counters& counters = *simt::at<Counters>(launch.counters);
    bool halts = counters.is_cut != 0;
    for (u32 slot = simt::lane(); slot < batch.slots.count; slot += kLanes)
      halts |= usable_words(batch, slot, tile == 0) == 0;
    halts = simt::any(halts);
    if (tile == 0 && simt::lane() == 0) counters.has_halted = halts ? 1 : 0;
    if (halts) return;

    // The order changes with the chunk, so a tile that lies in several is decoded once for each.
    const u64 offset = batch.pieces.first_of(batch.slots.own, tile);
    const u32 count = batch.pieces.count_of(batch.slots.own, tile);
    const u64 first = launch.first + offset;
    const u64 length = launch.rule.ring_chunk;
    for (u32 begin = 0; begin < count;) {
      const u64 chunk = length == 0 ? 0 : (first + begin) / length;
      const u64 end = length == 0 ? count : smaller<u64>(count, (chunk + 1) * length - first);
      const TileValues<Type> out(launch.sums + offset * sizeof(typename Type::Word), begin,
                                 static_cast<u32>(end));
      add_parties(launch, memory, static_cast<u32>(chunk), out);
      begin = static_cast<u32>(end);
    }
  }

 private:
  GRADWIRE_DEVICE static void add_parties(const Launch& launch, Memory& memory, u32 chunk,
                                          const TileValues<Type>& out) {
    const Batch& batch = launch.batch;
    const u32 own = batch.slots.own;
    const u32 parties = batch.slots.count + 1;
    const auto values = tile_values<Type>(batch, own, simt::block());
    for (u32 turn = 0; turn < parties; ++turn) {
      const auto take = [&](u32 index, const Type::Eight& eight) {
        Floats sums = scaled(launch.rule, eight);
        if (turn > 0) sums = added({{memory.sums[0][index], memory.sums[1][index]}}, sums);
        if (turn + 1 == parties) {
          out.store(index, finished(launch.rule, sums));
          return;
        }
        if (launch.rule.ring_chunk != 0) sums = Type::widen(Type::round(sums));
        memory.sums[0][index] = sums.quads[0];
        memory.sums[1][index] = sums.quads[1];
      };
      const u32 party = launch.rule.ring_chunk == 0 ? turn : (chunk + parties - 1 - turn) % parties;
      if (party != own) {
        decode_tile(batch, party < own ? party : party - 1, simt::block(), memory.decoder, take);
        continue;
      }
      typename Type::Eight next = values.load(simt::lane());
      GRADWIRE_DEVICE_UNROLL(1)
      for (u32 index = simt::lane(); index < kEights; index += kLanes) {
        const typename Type::Eight eight = next;
        if (index + kLanes < kEights) next = values.load(index + kLanes);
        take(index, eight);
      }
    }
  }

  GRADWIRE_DEVICE static Floats scaled(const SumRule& rule, const Type::Eight& eight) {
    return Type::widen(rule.before == 1 ? eight : times(eight, rule.before, false));
  }

  GRADWIRE_DEVICE static Type::Eight finished(const SumRule& rule, const Floats& sums) {
    const typename Type::Eight rounded = Type::round(sums);
    return rule.after == 1 ? rounded : times(rounded, rule.after, rule.divides != 0);
  }

  GRADWIRE_DEVICE static Type::Eight times(const Type::Eight& eight, float factor, bool divides) {
    Floats floats = Type::widen(eight);
    GRADWIRE_DEVICE_UNROLL()
    for (u32 i = 0; i < 8; ++i) {
      const float value = floats.get(i);
      floats.set(i, divides ? simt::divide(value, factor) : simt::multiply(value, factor));
    }
    return Type::round(floats);
  }

  GRADWIRE_DEVICE static Floats added(const Floats& a, Floats b) {
    GRADWIRE_DEVICE_UNROLL()
    for (u32 i = 0; i < 8; ++i) b.set(i, simt::add(a.get(i), b.get(i)));
    return b;
  }
};

}  // namespace gradwire::device
