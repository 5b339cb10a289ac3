// Writes a chunk's Huffman codes as one bitstream, its escapes, and where each group ends in both.
module hhuff_code_writer #(
    parameter int LANES = 8
) (
    input logic clk,
    input logic clear,

    input  logic               in_valid,
    output logic               in_ready,
    input  logic [  LANES-1:0] in_keep,
    input  logic [8*LANES-1:0] in_residuals,
    input  logic [4*LANES-1:0] in_symbols,
    input  logic [        4:0] in_next_table,  // it counts whenever `in_ready` is high
    input  logic               in_ends_group,
    input  logic               in_last,

    output logic                code_valid,
    input  logic                code_ready,
    output logic [16*LANES-1:0] code_data,
    output logic                code_last,

    output logic               escape_valid,
    input  logic               escape_ready,
    output logic [8*LANES-1:0] escape_data,
    output logic [        3:0] escape_count,
    output logic               escape_last,

    output logic        mark_valid,
    input  logic        mark_ready,
    output logic [31:0] mark_data,
    output logic        mark_last
);
  localparam int LEVELS = $clog2(LANES), BEAT = 16 * LANES;

  logic moves, takes, packer_ready;
  logic [63:0] lengths, complements, next_lengths, next_complements;
  logic [LANES-1:0] escapes;
  logic [3:0] escaped;

  assign moves = (!code_valid || code_ready) && (!mark_valid || mark_ready);
  assign in_ready = moves && packer_ready;
  assign takes = in_valid && in_ready;

  /* verilator lint_off PINCONNECTEMPTY */
  hhuff_tables tables (
      .number(in_next_table), .lengths(next_lengths), .complements(next_complements), .codes()
  );
  /* verilator lint_on PINCONNECTEMPTY */
  always_ff @(posedge clk) if (in_ready) {lengths, complements} <= {next_lengths, next_complements};

  function automatic logic [3:0] pick(logic [63:0] entries, logic [15:0] one_hot);
    pick = 0;
    for (int s = 0; s < 16; s++) pick = pick | entries[4*s+:4] & {4{one_hot[s]}};
  endfunction

  always_comb begin
    escaped = 0;
    for (int i = 0; i < LANES; i++) begin
      escapes[i] = in_keep[i] && in_symbols[4*i+:4] == 15;
      escaped += 4'(escapes[i]);
    end
  end

  hhuff_packer #(LANES, 8) packer (
      .in_valid(in_valid && moves), .in_ready(packer_ready), .in_keep(escapes),
      .in_data(in_residuals), .out_valid(escape_valid), .out_ready(escape_ready),
      .out_data(escape_data), .out_count(escape_count), .out_last(escape_last), .*
  );

  // Level 0 looks up the codes, and each further level joins pairs of the previous one's strings.
  // A canonical code of 16 symbols has only ones before its last four bits. So the strings are
  // complemented and have their last bit lowest, and a code needs only four wires.
  for (genvar k = 0; k <= LEVELS; k++) begin : level
    localparam int STRINGS = LANES >> k, BITS = (11 << k) - 7, SIZE = 4 + k;
    logic [BITS*STRINGS-1:0] bits, next_bits;
    logic [SIZE*STRINGS-1:0] sizes, next_sizes;
    logic [6:0] tag, next_tag;

    if (k == 0) begin : look_up
      assign next_tag = {escaped, in_last, in_ends_group, takes};
      for (genvar i = 0; i < LANES; i++) begin : lane
        logic [15:0] symbol;
        assign symbol = 16'(in_valid && in_keep[i]) << in_symbols[4*i+:4];
        assign next_bits[4*i+:4] = pick(complements, symbol);
        assign next_sizes[4*i+:4] = pick(lengths, symbol);
      end
    end else begin : pairs
      localparam int HALF = (11 << k - 1) - 7;
      assign next_tag = level[k-1].tag;
      for (genvar i = 0; i < STRINGS; i++) begin : pair
        logic [HALF-1:0] early, late;
        logic [SIZE-2:0] early_size, late_size;
        assign {late, early} = level[k-1].bits[2*HALF*i+:2*HALF];
        assign {late_size, early_size} = level[k-1].sizes[2*(SIZE-1)*i+:2*(SIZE-1)];
        assign next_bits[BITS*i+:BITS] = BITS'(early) << late_size | BITS'(late);
        assign next_sizes[SIZE*i+:SIZE] = SIZE'(early_size) + SIZE'(late_size);
      end
    end

    // The two narrowest joins fit one cycle.
    if (k == 1 && LEVELS > 1) begin : wires
      assign {bits, sizes, tag} = {next_bits, next_sizes, next_tag};
    end else begin : registers
      always_ff @(posedge clk) begin
        if (moves) {bits, sizes, tag} <= {next_bits, next_sizes, next_tag};
        if (clear) tag[0] <= 0;
      end
    end
  end

  // A string is placed by its end. If that lies in a new beat, its start completes the held one.
  localparam int STRING = 11 * LANES - 7;

  logic [15:0] bit_position, escape_position, next_position;
  logic [3:0] new_escapes;
  logic last, ends_group, valid, pushes, crosses, flushes;
  logic [STRING-1:0] completion;
  logic [BEAT-1:0] placed, held, beat;

  assign {new_escapes, last, ends_group, valid} = level[LEVELS].tag;
  assign pushes = valid && moves && !clear;
  assign next_position = bit_position + 16'(level[LEVELS].sizes);
  assign crosses = next_position[LEVELS+4] != bit_position[LEVELS+4];
  assign {completion, placed} = {level[LEVELS].bits, BEAT'(0)} >> next_position[LEVELS+3:0];
  assign mark_data = {escape_position, bit_position};

  for (genvar i = 0; i < BEAT; i++) assign code_data[i] = !beat[BEAT-1-i];

  always_ff @(posedge clk) begin
    if (code_ready) code_valid <= 0;
    if (mark_ready) mark_valid <= 0;
    if (moves) begin
      // An empty string follows the last, so the flush leaves the held bits unchanged.
      {code_valid, code_last, flushes} <= {flushes || (valid && crosses), flushes, valid && last};
      beat <= held | BEAT'(completion);
    end
    held <= held & {BEAT{!clear && !(pushes && crosses)}} | placed & {BEAT{pushes}};
    if (pushes) begin
      {mark_valid, mark_last} <= {ends_group || last, last};
      bit_position <= next_position;
      escape_position <= escape_position + 16'(new_escapes);
    end
    if (clear) {code_valid, flushes, mark_valid, bit_position, escape_position} <= 0;
  end
endmodule
