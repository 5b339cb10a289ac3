// Undoes hhuff_run_finder. Each beat of boundaries costs one cycle more than the flags take.
module hhuff_run_expander #(
    parameter int LANES = 8
) (
    input logic        clk,
    input logic        clear,
    input logic [15:0] last_index,

    input  logic                in_valid,
    output logic                in_ready,
    input  logic [16*LANES-1:0] in_data,
    input  logic [         3:0] in_count,
    input  logic                in_last,

    output logic             out_valid,
    input  logic             out_ready,
    output logic [LANES-1:0] out_between,  // the elements outside of the runs
    output logic             out_last,

    output logic error  // the boundaries do not ascend, or lie beyond the last element
);
  localparam logic [15:0] MASK = 16'(LANES - 1);

  logic holds, has_earlier, finished, level, is_used_up, emits, is_last, is_wrong;
  logic [15:0] index, earlier;
  logic [16*LANES-1:0] boundaries, neighbors;
  logic [LANES-1:0] present, here, toggles, carried, flags;

  assign neighbors = (16 * LANES)'({boundaries, earlier});
  // Only the last beat lacks its top lane.
  assign is_used_up = holds && here[LANES-1];
  assign in_ready = holds ? is_used_up : !clear;
  assign emits = holds && !is_used_up && !finished && (!out_valid || out_ready);
  assign is_last = index == (last_index & ~MASK);

  always_comb begin
    toggles  = carried;
    is_wrong = 0;
    for (int i = 0; i < LANES; i++) begin
      here[i] = present[i] && (boundaries[16*i+:16] & ~MASK) == index;
      toggles |= LANES'(here[i]) << (boundaries[16*i+:16] & MASK);
      is_wrong |= present[i] && (boundaries[16*i+:16] > last_index ||
          ((i > 0 || has_earlier) && boundaries[16*i+:16] <= neighbors[16*i+:16]));
    end
    for (int i = 0; i < LANES; i++) flags[i] = level ^ ^(toggles & LANES'((2 << i) - 1));
  end

  always_ff @(posedge clk) begin
    if (is_used_up) {has_earlier, earlier, carried} <= {1'b1, boundaries[16*LANES-1-:16], toggles};
    if (in_ready) begin
      {holds, boundaries} <= {in_valid, in_data};
      for (int i = 0; i < LANES; i++) present[i] <= !in_last || (4'(i) < in_count && i < LANES - 1);
    end
    if (holds && is_wrong) error <= 1;
    if (out_ready) out_valid <= 0;
    if (emits) begin
      {out_valid, out_last, finished} <= {1'b1, is_last, is_last};
      for (int i = 0; i < LANES; i++)
        out_between[i] <= !flags[i] && (!is_last || (last_index & MASK) + 16'd1 > 16'(i));
      {level, carried, index} <= {flags[LANES-1], LANES'(0), index + 16'(LANES)};
    end
    if (clear) {holds, has_earlier, finished, level, carried, index, out_valid, error} <= 0;
  end
endmodule
