// VGG16 (Simonyan and Zisserman 2015) with batch normalization, for gray images of 32 x 32.
#pragma once

#include <cstdint>
#include <utility>

#include <torch/torch.h>

/// `width` is the first layer's number of channels. The real model has 64, and 34 million weights.
inline torch::nn::Sequential vgg16(std::int64_t width) {
  namespace nn = torch::nn;
  nn::Sequential model;
  std::int64_t inputs = 1;
  for (const auto& [factor, layers] : {std::pair{1, 2}, {2, 2}, {4, 3}, {8, 3}, {8, 3}}) {
    for (int layer = 0; layer < layers; ++layer) {
      model->push_back(nn::Conv2d(nn::Conv2dOptions(inputs, factor * width, 3).padding(1)));
      inputs = factor * width;
      model->push_back(nn::BatchNorm2d(inputs));
      model->push_back(nn::ReLU());
    }
    model->push_back(nn::MaxPool2d(2));
  }
  model->push_back(nn::Flatten());
  for (int layer = 0; layer < 2; ++layer) {
    model->push_back(nn::Linear(inputs, 64 * width));
    inputs = 64 * width;
    model->push_back(nn::ReLU());
  }
  model->push_back(nn::Linear(inputs, 10));
  return model;
}
