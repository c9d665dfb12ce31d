# Puts 2 MB under the key `dotnet` with .NET's HTTP/2 client, and prints the gRPC status.
param([string] $Address)
$ErrorActionPreference = 'Stop'

# The gRPC prefix, the key, and the tag and the length of the value.
$head = [byte[]] (0, 0, 0x20, 0, 13, 10, 6) + [Text.Encoding]::ASCII.GetBytes('dotnet') + (18, 0x80, 0x80, 0x80, 1)
$body = [byte[]]::new($head.Length + 2MB)
([byte[]] $head).CopyTo($body, 0)

$request = [Net.Http.HttpRequestMessage]::new('POST', "http://$Address/flotilla.v1.Kv/Put")
$request.Version = '2.0'
$request.VersionPolicy = 'RequestVersionExact'
$request.Content = [Net.Http.ByteArrayContent]::new($body)
$request.Content.Headers.ContentType = 'application/grpc'
$response = [Net.Http.HttpClient]::new().SendAsync($request).GetAwaiter().GetResult()
"status $($response.TrailingHeaders.GetValues('grpc-status'))"
