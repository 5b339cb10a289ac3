// The symbol of a residual (docs/spec/format.md 15.3). Symbol 15 is the escape.
module hhuff_symbol (
    input  logic [7:0] residual,
    input  logic       is_previous,  // the predictor
    output logic [3:0] symbol
);
  logic [7:0] shifted;

  assign shifted = residual + (is_previous ? 8'd7 : 8'd9);
  assign symbol  = shifted[7:4] != 0 ? 4'd15 : shifted[3:0];
endmodule
