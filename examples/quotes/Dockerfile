FROM golang:1.27-bookworm AS builder
WORKDIR /usr/src/app
COPY go.mod ./
COPY . .
RUN go build -v -o /run-app .

FROM debian:bookworm
COPY --from=builder /run-app /usr/local/bin/
CMD ["run-app"]
