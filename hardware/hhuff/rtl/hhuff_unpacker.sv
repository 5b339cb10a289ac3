// Undoes hhuff_packer: hands the next items to the lanes that want one, and 0 to the others.
// The items must end with the beat marked `want_last`, after which another list may follow.
module hhuff_unpacker #(
    parameter int LANES = 8,
    parameter int WIDTH = 8,
    parameter int TAG   = 1   // bits that pass through with each beat
) (
    input logic clk,
    input logic clear,

    input  logic             want_valid,
    output logic             want_ready,
    input  logic [LANES-1:0] want_mask,
    input  logic [  TAG-1:0] want_tag,
    input  logic             want_last,

    input  logic                   in_valid,
    output logic                   in_ready,
    input  logic [WIDTH*LANES-1:0] in_data,
    input  logic [            3:0] in_count,
    input  logic                   in_last,

    output logic                   out_valid,
    input  logic                   out_ready,
    output logic [WIDTH*LANES-1:0] out_data,
    output logic [        TAG-1:0] out_tag,

    output logic error  // there are too few items, or too many
);
  logic valid, last, crosses;
  logic [3:0] from, to;
  logic [LANES-1:0] mask;
  logic [4*LANES-1:0] columns;
  logic [TAG-1:0] tag;

  hhuff_columns #(LANES) placement (
      .step(want_ready), .in_valid(want_valid), .in_mask(want_mask), .in_last(want_last), .*
  );

  // One packed beat is held. Its used columns are replaced by those of the beat that is offered.
  logic holds, held_last, can_serve, serves;
  logic [3:0] held_count;
  logic [WIDTH*LANES-1:0] held, items, spread;

  assign can_serve = valid && holds && (!out_valid || out_ready);
  assign serves = can_serve && (!crosses || (in_valid && !held_last));
  assign want_ready = !valid || serves;
  assign in_ready = holds ? can_serve && crosses && !held_last : !clear;

  always_comb begin
    for (int c = 0; c < LANES; c++)
      items[WIDTH*c+:WIDTH] = 5'(c + 1) > 5'(from) ? held[WIDTH*c+:WIDTH] : in_data[WIDTH*c+:WIDTH];
    spread = 0;
    for (int i = 0; i < LANES; i++)
      for (int c = 0; c < LANES; c++)
        spread[WIDTH*i+:WIDTH] |=
            items[WIDTH*c+:WIDTH] & {WIDTH{mask[i] && columns[4*i+:4] == 4'(c)}};
  end

  always_ff @(posedge clk) begin
    if (want_ready) tag <= want_tag;
    if (in_valid && in_ready)
      {holds, held, held_count, held_last} <= {1'b1, in_data, in_count, in_last};
    if (!out_valid || out_ready) {out_valid, out_data, out_tag} <= {serves, spread, tag};
    if (valid && holds && crosses && held_last) error <= 1;
    if (serves && last) begin
      holds <= 0;
      if ((crosses ? {in_last, in_count} : {held_last, held_count}) != {1'b1, to}) error <= 1;
    end
    if (clear) {holds, out_valid, error} <= 0;
  end
endmodule
