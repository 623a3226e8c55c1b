using System;
using System.Collections.Generic;
using System.Diagnostics;
using System.Globalization;
using System.IO;
using System.Linq;
using System.Net;
using System.Net.Sockets;
using System.Text;
using System.Text.RegularExpressions;
using System.Threading;
using System.Threading.Tasks;

namespace Kvorum.Tests
{
    /// <summary>A process that uses the library, and prints its log and its connection string.</summary>
    internal sealed class Application : IDisposable
    {
        internal const string Argument = "--application";

        private readonly Process process;
        private readonly List<string> lines = new List<string>();

        /// <param name="settings">Environment variables, as NAME=value.</param>
        internal Application(params string[] settings)
        {
            string assembly = typeof(Application).Assembly.Location;
            string host = Process.GetCurrentProcess().MainModule.FileName;
            ProcessStartInfo start = new ProcessStartInfo(host, host == assembly ? Argument : $"\"{assembly}\" {Argument}")
            {
                UseShellExecute = false,
                RedirectStandardInput = true,
                RedirectStandardOutput = true,
            };
            foreach (string[] setting in settings.Select(setting => setting.Split("=".ToCharArray(), 2)))
            {
                start.EnvironmentVariables[setting[0]] = setting[1];
            }
            process = Process.Start(start);
            process.OutputDataReceived += (sender, line) =>
            {
                lock (lines)
                {
                    lines.Add(line.Data ?? "");
                }
            };
            process.BeginOutputReadLine();
        }

        internal string ConnectionString => Await("^connect to (.*)");

        internal int Port => int.Parse(Await(@"^connect to 127\.0\.0\.1:(\d+),"), CultureInfo.InvariantCulture);

        internal string Output
        {
            get
            {
                lock (lines)
                {
                    return string.Join("\n", lines);
                }
            }
        }

        /// <summary>The body of the process. It ends when its input does.</summary>
        internal static int Run()
        {
            KvorumProxy.Log = Console.WriteLine;
            string inCode = Environment.GetEnvironmentVariable("SEEDS_IN_CODE");
            KvorumProxy.Configure(new Dictionary<string, string> { { "kvorum_proxy_seeds", inCode } });
            // The callers compete, and their threads end while the proxy has to go on.
            Task<string>[] calls = Enumerable.Range(0, 4)
                .Select(index => Task.Factory.StartNew(KvorumProxy.ConnectionString, TaskCreationOptions.LongRunning))
                .ToArray();
            try
            {
                Console.WriteLine("connect to " + calls.Select(call => call.GetAwaiter().GetResult()).Distinct().Single());
            }
            catch (KvorumProxyException error)
            {
                Console.WriteLine("failed: " + error.Message);
            }
            Console.In.ReadToEnd();
            return 0;
        }

        /// <summary>Waits for a match of the pattern in the output, and returns its group.</summary>
        internal string Await(string pattern, int index = 0)
        {
            Regex regex = new Regex(pattern, RegexOptions.Multiline);
            Stopwatch waited = Stopwatch.StartNew();
            while (regex.Matches(Output).Cast<Match>().ElementAtOrDefault(index) == null)
            {
                bool hasFailed = Output.Contains("failed: Kvorum") && !pattern.Contains("failed");
                Check.That(!hasFailed && waited.ElapsedMilliseconds < Check.TimeoutMs, $"no {pattern} in:\n{Output}");
                Thread.Sleep(10);
            }
            return regex.Matches(Output)[index].Groups[1].Value;
        }

        /// <summary>Waits for the start of the child with this index.</summary>
        internal Process Child(int index = 0) =>
            Process.GetProcessById(int.Parse(Await(@"proxy started .*pid=(\d+)", index), CultureInfo.InvariantCulture));

        /// <summary>Sends inline commands on a new connection, and returns the last of their one-line replies.</summary>
        internal string Ask(params string[] commands)
        {
            using (TcpClient client = Connect(commands))
            using (StreamReader replies = new StreamReader(client.GetStream()))
            {
                return commands.Select(command => replies.ReadLine()).ToList().Last();
            }
        }

        internal TcpClient Connect(params string[] commands)
        {
            TcpClient client = new TcpClient(AddressFamily.InterNetwork) { ReceiveTimeout = Check.TimeoutMs };
            client.Connect(IPAddress.Loopback, Port);
            client.Client.Send(Encoding.UTF8.GetBytes(string.Concat(commands.Select(command => command + "\r\n"))));
            return client;
        }

        internal void Kill() => process.Kill();

        internal void End() => process.StandardInput.Close();

        public void Dispose()
        {
            End();
            process.WaitForExit(Check.TimeoutMs);
            process.Dispose();
        }
    }
}
