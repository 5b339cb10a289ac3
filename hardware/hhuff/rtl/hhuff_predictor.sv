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
    output logic [        4:0] out_table,
    output logic               out_ends_group,
    output logic               out_last
);
  localparam logic [1:0] CONSTANT = 0, PREVIOUS = 1, MEAN = 2;

  logic [13:0] index;  // in the block, of the next beat
  logic valid, last, ends_group, takes, starts_block, is_previous;
  logic [LANES-1:0] keep;
  logic [8*LANES-1:0] exponents, neighbors, residuals;
  logic [4*LANES-1:0] symbols;
  logic [7:0] first, prediction, mean;
  logic [4:0] wraps, high_mean;
  logic [3:0] new_wraps;

  assign starts_block = index == 0;
  assign in_ready = out_ready && !(starts_block && block_valid);
  assign takes = in_valid && in_ready;
  assign first = in_choice[1:0] == CONSTANT ? in_choice[14:7] : in_exponents[7:0];
  assign is_previous = block_data[1:0] == PREVIOUS;
  assign neighbors = (8 * LANES)'({exponents, prediction});

  hhuff_group_mean #(LANES) groups (
      .clk, .step(takes), .starts_group(index[4:0] == 0), .bytes(in_exponents), .mean
  );

  for (genvar i = 0; i < LANES; i++) begin : lanes
    assign residuals[8*i+:8] = exponents[8*i+:8] - (is_previous ? neighbors[8*i+:8] : prediction);
    hhuff_symbol mapping (.residual(residuals[8*i+:8]), .is_previous, .symbol(symbols[4*i+:4]));
  end

  // The format sums signed residuals, which would put an adder tree into the prediction's loop.
  // That sum differs from the exponents' only by 256 for each residual that wraps around. Modulo
  // 32, those are as many as the exponents below the prediction's opposite.
  always_comb begin
    new_wraps = 0;
    for (int i = 0; i < LANES; i++) new_wraps += 4'(exponents[8*i+:8] < (prediction ^ 8'h80));
  end
  assign high_mean = mean[7:3] + wraps;

  always_ff @(posedge clk) begin
    if (block_ready) block_valid <= 0;
    if (out_ready) begin
      {valid, exponents, last} <= {takes, in_exponents, in_last};
      ends_group <= index[4:0] == 5'(-LANES);
      for (int i = 0; i < LANES; i++) keep[i] <= !in_last || 4'(i) < in_count;
      {out_valid, out_keep, out_residuals, out_symbols} <= {valid, keep, residuals, symbols};
      {out_table, out_ends_group, out_last} <= {block_data[6:2], ends_group, last};
    end
    if (out_ready && valid) begin
      wraps <= ends_group ? 0 : wraps + 5'(new_wraps);
      if (is_previous) prediction <= exponents[8*LANES-1-:8];
      if (block_data[1:0] == MEAN && ends_group)
        prediction <= {high_mean + 5'(new_wraps), mean[2:0]};
    end
    if (takes) index <= index + 14'(LANES);
    if (takes && starts_block) begin
      {prediction, block_data} <= {first, first, 1'b0, in_choice[6:0]};
      block_valid <= !in_last || in_count != 0;
    end
    if (clear) {valid, out_valid, block_valid, index, wraps} <= 0;
  end
endmodule
