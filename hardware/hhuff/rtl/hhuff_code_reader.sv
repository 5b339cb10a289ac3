// Decodes a block's Huffman streams, BITS bits per cycle, and counts its escapes.
//
// Where a code starts depends on all codes before it. So a code is decoded at every bit, and the
// only loop is the one that follows their lengths through a beat.
module hhuff_code_reader #(
    parameter int BITS = 16  // 8 or 16
) (
    input logic clk,
    input logic clear,

    input  logic        start_valid,
    output logic        start_ready,
    input  logic [ 4:0] start_table,
    input  logic [14:0] start_symbols,  // 1 to 16384
    input  logic        start_last,     // block of the chunk

    input  logic            code_valid,
    output logic            code_ready,
    input  logic [BITS-1:0] code_data,
    input  logic [     3:0] code_count,
    input  logic            code_last,

    output logic              out_valid,
    input  logic              out_ready,
    output logic [  BITS-1:0] out_keep,
    output logic [4*BITS-1:0] out_symbols,
    output logic              out_last,

    output logic        tally_valid,
    input  logic        tally_ready,
    output logic [15:0] tally_data,

    output logic error
);
  localparam int SLOTS = 1 + (BITS + 9) / BITS;  // A code reaches up to 10 bits beyond its beat.

  logic busy, is_last_block;
  logic [2:0] streams;  // that have yet to end at the input
  logic [4:0] table_number;
  logic [63:0] table_lengths, lengths;
  logic [175:0] table_codes, codes, masks;

  assign start_ready = !busy;
  assign code_ready  = out_ready && streams != 0;

  /* verilator lint_off PINCONNECTEMPTY */
  hhuff_tables tables (
      .number(table_number), .lengths(table_lengths), .complements(), .codes(table_codes)
  );
  /* verilator lint_on PINCONNECTEMPTY */

  always_ff @(posedge clk) begin
    {lengths, codes} <= {table_lengths, table_codes};
    for (int s = 0; s < 16; s++) masks[11*s+:11] <= ~(11'h7ff << table_lengths[4*s+:4]);
  end

  // A beat's tag is {ends the block, ends a stream, has only one byte, is valid}.
  logic [BITS*SLOTS-1:0] window;
  logic [4*SLOTS-1:0] slots;
  logic [3:0] tag1, tag2, tag3;
  logic [BITS-1:0] bits1, bits2, bits3, starts2, starts3, surplus;
  logic [4*BITS-1:0] symbols0, symbols1, symbols2, symbols3, lengths0, lengths1;
  logic [5*BITS-1:0] counts2, counts3;
  logic [BITS+10:0] reached;
  logic [10:0] entry;  // one-hot: where the next beat's first code starts
  logic matches_code, ends_block;

  function automatic logic [4:0] bits_in(logic [2:1] tag);
    bits_in = !tag[2] ? 5'(BITS) : tag[1] ? 5'd8 : 5'd0;
  endfunction

  always_comb begin
    {symbols0, lengths0} = 0;
    for (int i = 0; i < BITS; i++) begin
      for (int s = 0; s < 16; s++) begin
        matches_code = ((window[i+:11] ^ codes[11*s+:11]) & masks[11*s+:11]) == 0;
        symbols0[4*i+:4] |= 4'(s) & {4{matches_code}};
        lengths0[4*i+:4] |= lengths[4*s+:4] & {4{matches_code}};
      end
    end
  end

  always_comb begin
    reached = (BITS + 11)'(entry);
    for (int i = 0; i < BITS; i++)
      reached[i+1+:11] |= 11'(12'd1 << lengths1[4*i+:4] >> 1) & {11{reached[i]}};
  end

  hhuff_prefix_count #(BITS) counter (.bits(starts2), .counts(counts2));

  // What follows a stream's last symbol is surplus. It must start by the stream's end, and be no
  // more than the zeros that fill a byte.
  logic [14:0] later;  // symbols in the block's further streams
  logic [12:0] segment, stream_symbols, remaining, next_stream;
  logic is_padding, is_wrong;
  logic [4:0] escapes;

  assign segment = start_symbols < 1024 ? 13'(start_symbols)
                                        : {start_symbols[14:7] + 8'(start_symbols[6:0] != 0), 5'b0};
  assign next_stream = later < 15'(stream_symbols) ? 13'(later) : stream_symbols;

  always_comb begin
    is_wrong = 0;
    escapes  = 0;
    for (int i = 0; i < BITS; i++) begin
      surplus[i] = is_padding || (remaining[12:5] == 0 && counts3[5*i+:5] > remaining[4:0]);
      is_wrong |= surplus[i] && 5'(i) < bits_in(tag3[2:1]) && (bits3[i] || i % 8 == 0);
      escapes += 5'(out_keep[i] && out_symbols[4*i+:4] == 15);
    end
    is_wrong |= tag3[2] && !surplus[BITS-1];
  end

  always_ff @(posedge clk) begin
    if (out_ready) begin
      if (code_valid || streams == 0) begin
        window <= {code_data, window[BITS*SLOTS-1:BITS]};
        slots <= {code_last && streams == 1, code_last, code_count[0], streams != 0,
                  slots[4*SLOTS-1:4]};
      end else slots[0] <= 0;
      {tag1, bits1, symbols1, lengths1} <= {slots[3:0], window[BITS-1:0], symbols0, lengths0};
      {tag2, bits2, symbols2} <= {tag1, bits1, symbols1};
      for (int i = 0; i < BITS; i++)
        starts2[i] <= reached[i] && 5'(i + 1) <= bits_in(tag1[2:1]) + 5'd1;
      if (tag1[0]) entry <= tag1[2] ? 11'd1 : reached[BITS+:11];
      {tag3, bits3, symbols3, starts3, counts3} <= {tag2, bits2, symbols2, starts2, counts2};
      {out_valid, out_keep, out_symbols} <= {tag3[0], starts3 & ~surplus, symbols3};
      {ends_block, out_last} <= {tag3[3], tag3[3] && is_last_block};

      if (tag3[0]) begin
        is_padding <= surplus[BITS-1] && !tag3[2];
        remaining  <= tag3[2] ? next_stream : remaining - 13'(counts3[5*BITS-1-:5]);
        if (tag3[2]) later <= later - 15'(next_stream);
        if (is_wrong) error <= 1;
      end
      if (out_valid) tally_data <= tally_data + 16'(escapes);
      if (out_valid && ends_block) tally_valid <= 1;
    end

    if (code_valid && code_ready && code_last) begin
      streams <= streams - 3'd1;
      if (code_count >= 4'(BITS / 8)) error <= 1;
    end
    if (tally_valid && tally_ready) {busy, tally_valid} <= 0;
    if (start_valid && start_ready) begin
      {busy, table_number, is_last_block, tally_data} <= {1'b1, start_table, start_last, 16'd0};
      {remaining, stream_symbols, later} <= {segment, segment, start_symbols - 15'(segment)};
      streams <= start_symbols < 1024 ? 1 : 4;
    end
    if (clear) begin
      {busy, streams, slots, tag1, tag2, tag3, out_valid, tally_valid, is_padding, error} <= 0;
      entry <= 1;
    end
  end
endmodule
