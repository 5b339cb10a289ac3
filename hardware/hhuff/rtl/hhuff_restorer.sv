// Undoes hhuff_predictor: turns a chunk's symbols and its blocks' escapes into exponents.
module hhuff_restorer #(
    parameter int LANES   = 8,
    parameter int SYMBOLS = 16  // in a beat of the input, at least LANES
) (
    input logic        clk,
    input logic        clear,
    input logic [15:0] last_value,  // its index in the chunk
    input logic [39:0] blocks,      // for each of four, from bit 0: predictor (2), first (8)

    input  logic                 in_valid,
    output logic                 in_ready,
    input  logic [4*SYMBOLS-1:0] in_symbols,

    input  logic               escape_valid,
    output logic               escape_ready,
    input  logic [8*LANES-1:0] escape_data,
    input  logic [        3:0] escape_count,
    input  logic               escape_last,

    output logic               out_valid,
    input  logic               out_ready,
    output logic [8*LANES-1:0] out_exponents,

    output logic error
);
  localparam logic [1:0] PREVIOUS = 1, MEAN = 2;
  localparam logic [15:0] MASK = 16'(LANES - 1), WORD_MASK = 16'(SYMBOLS - 1);

  logic [15:0] index;
  logic [4*LANES-1:0] symbols0, symbols1;
  logic [LANES-1:0] is_escape;
  logic is_last, want_ready, moves;

  assign is_last  = index == (last_value & ~MASK);
  assign symbols0 = (4 * LANES)'(in_symbols >> {index & WORD_MASK & ~MASK, 2'b0});
  assign in_ready = want_ready && (is_last || ((index | MASK) & WORD_MASK) == WORD_MASK);
  assign moves    = !out_valid || out_ready;

  for (genvar i = 0; i < LANES; i++) begin : lanes
    assign is_escape[i] =
        symbols0[4*i+:4] == 15 && (!is_last || (last_value & MASK) + 16'd1 > 16'(i));
  end

  // A beat's tag is {starts the block, starts a group, ends a group}.
  logic valid1, valid2, valid3, ends_group3;
  logic [2:0] tag0, tag1, tag2;
  logic [1:0] block1, predictor1, predictor2, predictor3;
  logic [7:0] first1, first2, prediction, biased_mean;
  logic [8*LANES-1:0] escapes, residuals, sums, offsets;

  assign tag0 = {index[13:0] == 0, index[4:0] == 0, index[4:0] == 5'(-LANES)};
  assign {first1, predictor1} = blocks[10*block1+:10];

  hhuff_unpacker #(LANES, 8, 5 + 4 * LANES) unpacker (
      .want_valid(in_valid), .want_mask(is_escape), .want_tag({index[15:14], tag0, symbols0}),
      .want_last(is_last || index[13:0] == 14'(-LANES)), .in_valid(escape_valid),
      .in_ready(escape_ready), .in_data(escape_data), .in_count(escape_count),
      .in_last(escape_last), .out_valid(valid1), .out_ready(moves), .out_data(escapes),
      .out_tag({block1, tag1, symbols1}), .*
  );

  // Flipping the top bit adds 128 to a signed residual, and so to the mean.
  hhuff_group_mean #(LANES) groups (
      .clk, .step(moves && valid2), .starts_group(tag2[1]), .bytes(residuals ^ {LANES{8'h80}}),
      .mean(biased_mean)
  );

  always_comb begin
    sums = residuals;
    for (int span = 1; span < LANES; span *= 2)
      for (int i = 0; i < LANES; i++)
        if (i / span % 2 == 1) sums[8*i+:8] += sums[8*((i/span*span+LANES-1)%LANES)+:8];
  end

  always_ff @(posedge clk) begin
    if (in_valid && want_ready) index <= index + 16'(LANES);
    if (moves) begin
      {valid2, tag2, predictor2, first2} <= {valid1, tag1, predictor1, first1};
      {valid3, ends_group3, predictor3} <= {valid2, tag2[0], predictor2};
      offsets   <= predictor2 == PREVIOUS ? sums : residuals;
      out_valid <= valid3;
      for (int i = 0; i < LANES; i++) begin
        if (symbols1[4*i+:4] == 15) residuals[8*i+:8] <= escapes[8*i+:8];
        else residuals[8*i+:8] <= 8'(symbols1[4*i+:4]) - (predictor1 == PREVIOUS ? 8'd7 : 8'd9);
        out_exponents[8*i+:8] <= prediction + offsets[8*i+:8];
      end

      if (valid2 && tag2[2]) prediction <= first2;
      else if (valid3 && predictor3 == PREVIOUS) prediction <= prediction + offsets[8*LANES-1-:8];
      else if (valid3 && predictor3 == MEAN && ends_group3)
        prediction <= prediction + (biased_mean ^ 8'h80);
    end
    if (clear) {index, valid2, valid3, out_valid} <= 0;
  end
endmodule
