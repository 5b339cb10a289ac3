// Experimental. Turns a chunk of bf16 or f32 values into the fields of pipeline 11
// (docs/spec/format.md 15), in one pass. hardware/hhuff/README.md describes the ports.
module hhuff_encoder #(
    parameter int LANES = 8  // 1, 2, 4 or 8
) (
    input logic clk,
    input logic reset,

    input  logic        start_valid,
    output logic        start_ready,
    input  logic [15:0] start_last_index,
    input  logic        start_f32,
    input  logic        start_tensor,

    input  logic                in_valid,
    output logic                in_ready,
    input  logic [32*LANES-1:0] in_data,

    output logic                zero_valid, negative_valid,
    input  logic                zero_ready, negative_ready,
    output logic [16*LANES-1:0] zero_data, negative_data,
    output logic [         3:0] zero_count, negative_count,
    output logic                zero_last, negative_last,

    output logic        block_valid,
    input  logic        block_ready,
    output logic [15:0] block_data,

    output logic                code_valid,
    input  logic                code_ready,
    output logic [16*LANES-1:0] code_data,
    output logic                code_last,

    output logic        mark_valid,
    input  logic        mark_ready,
    output logic [31:0] mark_data,
    output logic        mark_last,

    output logic               escape_valid,
    input  logic               escape_ready,
    output logic [8*LANES-1:0] escape_data,
    output logic [        3:0] escape_count,
    output logic               escape_last,

    output logic                plane_valid,
    input  logic                plane_ready,
    output logic [24*LANES-1:0] plane_data,
    output logic [         3:0] plane_count,
    output logic                plane_last,

    output logic       survey_valid,
    input  logic       survey_ready,
    output logic [7:0] survey_data,

    output logic done
);
  localparam logic [15:0] MASK = 16'(LANES - 1);

  logic idle, clear, forget, is_f32, reading;
  logic [15:0] last_index, next_index;
  logic [5:0] ended;  // the channels whose last beat has left

  assign start_ready = idle;
  assign clear = reset || idle;

  // Step 1: the zeros leave as runs, and the other values move together.
  logic valid, last, moves, is_last;
  logic [2:0] ready;
  logic [15:0] index;
  logic [LANES-1:0] keep, zeros, signs;
  logic [32*LANES-1:0] widened, values, nonzero;

  assign moves = &ready;
  assign in_ready = reading && moves;
  assign is_last = next_index == (last_index & ~MASK);

  for (genvar i = 0; i < LANES; i++) begin : inputs
    assign widened[32*i+:32] = is_f32 ? in_data[32*i+:32] : {in_data[16*i+:16], 16'b0};
    assign signs[i] = values[32*i+31];
  end

  hhuff_run_finder #(LANES) zero_runs (
      .clk, .clear, .in_valid(valid && moves), .in_ready(ready[0]), .in_flags(zeros),
      .in_keep(keep), .in_index(index), .in_last(last), .out_valid(zero_valid),
      .out_ready(zero_ready), .out_data(zero_data), .out_count(zero_count), .out_last(zero_last)
  );
  hhuff_run_finder #(LANES) negative_runs (
      .clk, .clear, .in_valid(valid && moves), .in_ready(ready[1]), .in_flags(zeros & signs),
      .in_keep(keep), .in_index(index), .in_last(last), .out_valid(negative_valid),
      .out_ready(negative_ready), .out_data(negative_data), .out_count(negative_count),
      .out_last(negative_last)
  );

  // Three receivers take each beat of nonzero values, and not always in the same cycle.
  logic nonzero_valid;
  logic [2:0] offered, accepts, served;
  logic [8*LANES-1:0] exponents;

  hhuff_packer #(LANES, 32) packer (
      .clk, .clear, .in_valid(valid && moves), .in_ready(ready[2]), .in_keep(keep & ~zeros),
      .in_data(values), .in_last(last), .out_valid(nonzero_valid), .out_ready(&(accepts | served)),
      .out_data(nonzero), .out_count(plane_count), .out_last(plane_last)
  );

  assign offered = {3{nonzero_valid}} & ~served;
  assign {plane_valid, accepts[0]} = {offered[0], plane_ready};

  for (genvar i = 0; i < LANES; i++) begin : fields
    assign {plane_data[8*i+7], exponents[8*i+:8], plane_data[8*i+:7], plane_data[8*(LANES+i)+:8],
            plane_data[8*(2*LANES+i)+:8]} = nonzero[32*i+:32];
  end

  hhuff_plane_survey #(LANES) survey (
      .clk, .clear, .in_valid(offered[1]), .in_ready(accepts[1]), .in_planes(plane_data),
      .in_count(plane_count), .in_last(plane_last), .out_valid(survey_valid),
      .out_ready(survey_ready), .out_data(survey_data)
  );

  // Steps 2 and 3: a predictor and a table are chosen, and then applied.
  logic queued_valid, queued_ready, queued_last, chosen_valid, chosen_ready, chosen_last;
  logic [8*LANES-1:0] queued, chosen, residuals;
  logic [3:0] queued_count, chosen_count;
  logic [14:0] queued_choice, choice;
  logic symbol_valid, symbol_ready, symbol_last, ends_group;
  logic [LANES-1:0] symbol_keep;
  logic [4*LANES-1:0] symbols;
  logic [4:0] table_number;

  hhuff_sampler #(LANES) sampler (
      .clk, .clear, .forget, .in_valid(offered[2]), .in_ready(accepts[2]), .in_exponents(exponents),
      .in_count(plane_count), .in_last(plane_last), .out_valid(queued_valid),
      .out_ready(queued_ready), .out_exponents(queued), .out_count(queued_count),
      .out_last(queued_last), .out_choice(queued_choice)
  );
  // Otherwise a stall would have to reach every register of the core in one cycle.
  hhuff_skid_buffer #(8 * LANES + 20) skid (
      .clk, .clear, .in_valid(queued_valid), .in_ready(queued_ready),
      .in_data({queued, queued_count, queued_last, queued_choice}), .out_valid(chosen_valid),
      .out_ready(chosen_ready), .out_data({chosen, chosen_count, chosen_last, choice})
  );
  hhuff_predictor #(LANES) predictor (
      .in_valid(chosen_valid), .in_ready(chosen_ready), .in_exponents(chosen),
      .in_count(chosen_count), .in_last(chosen_last), .in_choice(choice), .out_valid(symbol_valid),
      .out_ready(symbol_ready), .out_keep(symbol_keep), .out_residuals(residuals),
      .out_symbols(symbols), .out_next_table(table_number), .out_ends_group(ends_group),
      .out_last(symbol_last), .*
  );
  hhuff_code_writer #(LANES) writer (
      .in_valid(symbol_valid), .in_ready(symbol_ready), .in_keep(symbol_keep),
      .in_residuals(residuals), .in_symbols(symbols), .in_next_table(table_number),
      .in_ends_group(ends_group), .in_last(symbol_last), .*
  );

  always_ff @(posedge clk) begin
    if (moves) begin
      {valid, values, index, last} <= {in_valid && reading, widened, next_index, is_last};
      for (int i = 0; i < LANES; i++) begin
        keep[i]  <= !is_last || (last_index & MASK) + 16'd1 > 16'(i);
        zeros[i] <= widened[32*i+:31] == 0;
      end
    end
    if (in_valid && in_ready) {next_index, reading} <= {next_index + 16'(LANES), !is_last};
    served <= &(accepts | served) ? 0 : served | offered & accepts;
    ended <= ended |
        {zero_valid, negative_valid, code_valid, mark_valid, escape_valid, plane_valid} &
        {zero_ready, negative_ready, code_ready, mark_ready, escape_ready, plane_ready} &
        {zero_last, negative_last, code_last, mark_last, escape_last, plane_last};
    if (clear) {valid, served, ended, next_index} <= 0;

    {done, forget} <= 0;
    if (reset) begin
      {idle, forget, reading} <= 3'b110;
    end else if (idle) begin
      {idle, reading, forget} <= {!start_valid, start_valid, start_valid && start_tensor};
      {last_index, is_f32} <= {start_last_index, start_f32};
    end else if (&ended && !nonzero_valid && !block_valid && !survey_valid) begin
      {idle, done} <= 2'b11;
    end
  end
endmodule
