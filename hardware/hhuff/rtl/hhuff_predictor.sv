// Turns exponents into residuals and symbols (docs/spec/format.md 15.3), and announces each block.
module hhuff_predictor #(
    parameter int LANES = 8
) (
    input logic clk,
    input logic clear,

    input  logic               in_valid,
    output logic               in_ready,
    input  logic [8*LANES-1:0] in_exponents,
    input  logic [        3:0] in_count,
    input  logic               in_last,
    input  logic [       14:0] in_choice,     // it counts in a block's first beat

    output logic        block_valid,
    input  logic        block_ready,
    output logic [15:0] block_data,

    output logic               out_valid,
    input  logic               out_ready,
    output logic [  LANES-1:0] out_keep,
    output logic [8*LANES-1:0] out_residuals,
    output logic [4*LANES-1:0] out_symbols,
    output logic [        4:0] out_next_table,  // of the beat that follows
    output logic               out_ends_group,
    output logic               out_last
);
  localparam logic [1:0] CONSTANT = 0, PREVIOUS = 1, MEAN = 2;

  // A beat is `early` for one step, and then has its residuals computed.
  logic [13:0] index;  // in the block, of the next beat
  logic takes, starts_block, is_previous;
  logic early_valid, early_last, early_starts_block, early_starts_group, early_ends_group;
  logic valid, last, starts_group, ends_group;
  logic [LANES-1:0] early_keep, keep, early_below, below;
  logic [8*LANES-1:0] early_exponents, exponents, neighbors, residuals;
  logic [4*LANES-1:0] symbols;
  logic [6:0] choice;
  logic [7:0] first, prediction, opposite, mean;
  logic [4:0] wraps, next_wraps, high_mean;

  assign in_ready = out_ready && !(starts_block && block_valid);
  assign takes = in_valid && in_ready;
  assign first = in_choice[1:0] == CONSTANT ? in_choice[14:7] : in_exponents[7:0];
  assign is_previous = choice[1:0] == PREVIOUS;
  assign neighbors = (8 * LANES)'({exponents, prediction});
  assign out_next_table = choice[6:2];
  assign opposite = prediction ^ 8'h80;

  hhuff_group_mean #(LANES) groups (
      .clk, .step(out_ready && early_valid), .starts_group(early_starts_group),
      .bytes(early_exponents), .mean
  );

  for (genvar i = 0; i < LANES; i++) begin : lanes
    assign residuals[8*i+:8] = exponents[8*i+:8] - (is_previous ? neighbors[8*i+:8] : prediction);
    hhuff_symbol mapping (.residual(residuals[8*i+:8]), .is_previous, .symbol(symbols[4*i+:4]));
  end

  // The format sums signed residuals, which would put an adder tree into the prediction's loop.
  // That sum differs from the exponents' only by 256 for each residual that wraps around. Modulo
  // 32, those are as many as the exponents below the prediction's opposite. All beats of a group
  // but the first are compared while they are early, which leaves a whole cycle for counting.
  always_comb begin
    {next_wraps, high_mean} = {wraps, mean[7:3] + wraps};
    for (int i = 0; i < LANES; i++) begin
      next_wraps += 5'(early_below[i]) + 5'(below[i]);
      high_mean += 5'(early_below[i]);
    end
  end

  always_ff @(posedge clk) begin
    if (block_ready) block_valid <= 0;
    if (out_ready) begin
      {early_valid, early_exponents, early_last} <= {takes, in_exponents, in_last};
      {early_starts_block, early_starts_group} <= {starts_block, index[4:0] == 0};
      early_ends_group <= index[4:0] == 5'(-LANES);
      for (int i = 0; i < LANES; i++) begin
        early_keep[i] <= !in_last || 4'(i) < in_count;
        early_below[i] <= early_valid && !early_starts_group && early_exponents[8*i+:8] < opposite;
        below[i] <= valid && starts_group && exponents[8*i+:8] < opposite;
      end
      {valid, exponents, keep, last} <= {early_valid, early_exponents, early_keep, early_last};
      {starts_group, ends_group} <= {early_starts_group, early_ends_group};
      choice <= block_data[6:0];
      {out_valid, out_keep, out_residuals, out_symbols} <= {valid, keep, residuals, symbols};
      {out_ends_group, out_last} <= {ends_group, last};

      wraps <= valid && ends_group ? 0 : next_wraps;
      if (valid && is_previous) prediction <= exponents[8*LANES-1-:8];
      if (valid && choice[1:0] == MEAN && ends_group) prediction <= {high_mean, mean[2:0]};
      if (early_valid && early_starts_block) prediction <= block_data[15:8];
    end
    if (takes) {index, starts_block} <= {index + 14'(LANES), index == 14'(-LANES)};
    if (takes && starts_block) begin
      block_data  <= {first, 1'b0, in_choice[6:0]};
      block_valid <= !in_last || in_count != 0;
    end
    if (clear) begin
      {early_valid, valid, out_valid, block_valid, index, wraps, early_below, below} <= 0;
      starts_block <= 1;
    end
  end
endmodule
